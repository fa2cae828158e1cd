"""Builds the packages and uses them as an application would: outside the checkout, without Rust or `borough` on the PATH.

Each client starts a cluster with its test fixture, and runs a first write against it. Python's is the README's.
"""

import argparse
import functools
import http.server
import json
import os
import queue
import shlex
import shutil
import signal
import subprocess
import sys
import tempfile
import threading
from pathlib import Path

from cluster import call, dev, environment, router
from page import SUFFIXES, blocks, installation

HERE = Path(__file__).resolve().parent
REPOSITORY = HERE.parents[1]
COMMAND_SECONDS = 600
BROWSER_SECONDS = 120
TOOLS = ("node", "npm", "git", "sh", "env", "uname")
PROJECT_PACKAGES = ("jest@29.7.0", "@types/node@20.19.43", "@types/express-session@1.19.0", "express-rate-limit@8.7.6")
MODULE_SETTINGS = (("commonjs", "node10"), ("node16", "node16"), ("nodenext", "nodenext"), ("esnext", "bundler"))

NODE_FIRST_WRITE = """
import { Borough } from "borough-client";

const users = new Borough().collection("users");
await users.put("42", { name: "Ada" });
console.log((await users.get("42"))?.data.name);
"""
NODE_FIXTURE = """
import { startCluster } from "borough-client/testing";
const cluster = await startCluster();
process.env.BOROUGH_ROUTER = cluster.url;
await import("./first-write.mjs");
console.log(await cluster.run("get", "users", "42"));
await cluster.stop();
"""
JEST_TEST = """
const { BoroughError, gte } = require("borough-client");
const { nodeFetch } = require("borough-client/node");
const { startCluster } = require("borough-client/testing");
test("writes, queries and fails", async () => {
  const cluster = await startCluster();
  const users = cluster.client.collection("users");
  await users.update("42", (user) => ({ ...user, age: 36 }), { orCreate: { name: "Ada", tags: [{ at: new Date(0) }] } });
  await users.update("42", (user) => ({ ...user, age: user.age + 1 }));
  const found = await users.query({ where: { age: gte(37) }, scan: true }).toArray();
  expect(found.map(({ data }) => data.name)).toEqual(["Ada"]);
  await expect(users.put("42", {}, { ifAbsent: true })).rejects.toBeInstanceOf(BoroughError);
  await expect(users.put("43", { tags: new Set() })).rejects.toMatchObject({ code: "invalid-argument" });
  expect((await nodeFetch()(`${cluster.url}/v1/users/42`, { method: "GET", headers: {} })).status).toBe(200);
  await cluster.stop();
}, 300_000);
"""
TYPED_LIBRARY = """
import { Borough } from "borough-client";
import { BoroughRateLimitStore } from "borough-client/express-rate-limit";
import { BoroughSessionStore } from "borough-client/express-session";
import { nodeFetch } from "borough-client/node";
import type { TestCluster } from "borough-client/testing";
export const client: TestCluster["client"] = new Borough({ fetch: nodeFetch() });
export const users = client.collection<{ name: string }>("users");
export const stores = [new BoroughSessionStore({ client }).on("connect", () => {}), new BoroughRateLimitStore({ client })];
"""
TYPED_MODULE = """
import type { Borough } from "borough-client";
import { client } from "./library.js";
export const shared: Borough = client;
export const posts = shared.collection<{ title: string }>("posts");
"""
PYTHON_FIXTURE = """
import os, runpy
from borough.testing import Cluster
with Cluster() as cluster:
    os.environ["BOROUGH_ROUTER"] = cluster.url
    runpy.run_path("first_write.py")
    print(cluster.run("get", "users", "42"))
"""
PAGE = """<!doctype html>
<script type="importmap">{"imports": {"borough-client": "/node_modules/borough-client/dist/index.js"}}</script>
<script type="module">
  const report = (body) => fetch(location.origin, { method: "POST", body });
  try {
    const { Borough } = await import("borough-client");
    const users = new Borough({ url: location.hash.slice(1), timeoutMs: 60000 }).collection("users");
    const { etag } = await users.put("42", { name: "Ada", large: 2n ** 63n + 1n });
    await users.patch("42", { city: "London" }, { ifMatch: etag });
    const { data } = await users.get("42");
    // The guide's example names no host.
    document.head.append(Object.assign(document.createElement("base"), { href: location.hash.slice(1) }));
    const created = await new Promise((show, fail) => {
      WATCH_EXAMPLE
      feed.onopen = () => users.put("44", { name: "Grace" }).catch(fail);
      feed.onerror = () => fail(new Error("the watch failed"));
    });
    report(`${data.name} ${data.city} ${data.large} ${await users.get("43")} ${created.subject}`);
  } catch (error) {
    report(error.stack);
  }
</script>
"""


def run(*command: str | Path, cwd: Path = REPOSITORY, env: dict[str, str] | None = None) -> str:
    done = subprocess.run(command, cwd=cwd, env=env, capture_output=True, text=True, timeout=COMMAND_SECONDS, check=False)
    if done.returncode != 0:
        sys.exit(f"{' '.join(map(str, command))} failed:\n{done.stdout}{done.stderr}")
    return done.stdout


def require(what: str, actual: object, expected: object) -> None:
    if actual != expected:
        sys.exit(f"{what}: expected {expected!r}, got {actual!r}")
    print(f"{what}: ok", flush=True)


def first_write(language: str) -> str:
    (block,) = blocks(REPOSITORY / "README.md", language) if language == "python" else [NODE_FIRST_WRITE]
    return block


def require_first_write(what: str, output: str) -> None:
    """The program prints the name that it read, and the fixture then prints the stored document."""
    require(what, output.split(), ["Ada", '{"id":"42","name":"Ada"}'])


def bare_environment(folder: Path) -> dict[str, str]:
    folder.mkdir()
    for tool in TOOLS:
        (folder / tool).symlink_to(shutil.which(tool) or sys.exit(f"{tool} is not installed"))
    inherited = {name: value for name, value in environment().items() if name not in ("PYTHONPATH", "NODE_PATH")}
    return inherited | {"PATH": str(folder)}


def check_node(app: Path, packages: Path, env: dict[str, str]) -> None:
    app.mkdir()
    (app / "package.json").write_text("{}")
    (app / "first-write.mjs").write_text(first_write("ts"))
    (app / "fixture.mjs").write_text(NODE_FIXTURE)
    run("npm", "install", "--offline", "--no-audit", "--no-fund", *packages.glob("*.tgz"), cwd=app, env=env)
    require_first_write("TypeScript, from the npm packages", run("node", "fixture.mjs", cwd=app, env=env))
    version = json.loads((app / "node_modules/borough-client/package.json").read_text())["version"]
    program = run("npm", "exec", "--offline", "--", "borough", "--version", cwd=app, env=env)
    require("the npm packages' versions", program.split(), ["borough", version])


def check_project(app: Path, packages: Path, env: dict[str, str]) -> None:
    """A CommonJS project, with Jest's default settings and a teammate on a Mac."""
    app.mkdir()
    files = {
        "package.json": "{}",
        "client.test.js": JEST_TEST,
        "library.ts": TYPED_LIBRARY,
        "module.mts": TYPED_MODULE,
        "mac.cjs": 'Object.defineProperty(process, "platform", { value: "darwin" });',
    }
    for name, text in files.items():
        (app / name).write_text(text)
    options = ["--prefer-offline", "--no-audit", "--no-fund", "--ignore-scripts"]
    run("npm", "install", "--save-dev", *options, *packages.glob("*.tgz"), *PROJECT_PACKAGES, cwd=app, env=env)
    run(app / "node_modules/.bin/jest", "--runInBand", cwd=app, env=env)
    print("Jest: ok", flush=True)
    tsc = REPOSITORY / "client/typescript/node_modules/.bin/tsc"
    common = ["--strict", "--skipLibCheck", "--esModuleInterop", "--declaration", "--target", "es2022", "--types", "node"]
    # TypeScript 6 still resolves modules as node10 does, but only for projects that set this.
    common += ["--ignoreDeprecations", "6.0"]
    for module, resolution in MODULE_SETTINGS:
        run(tsc, *common, "--outDir", "out", "--module", module, "--moduleResolution", resolution, "module.mts", cwd=app)
        print(f"tsc --module {module}: ok", flush=True)
    run("npm", "ci", *options, cwd=app, env=env | {"NODE_OPTIONS": f"--require {app / 'mac.cjs'}"})
    print("npm ci on another platform: ok", flush=True)


def check_adapters_are_optional(app: Path, packages: Path, env: dict[str, str]) -> None:
    """The client installs beside any version of its adapters' libraries, and is the same as a build that has them all."""
    old = {"better-auth": "1.4.6", "express-rate-limit": "6.0.0", "express-session": "1.16.0"}
    for name, version in old.items():
        (app / name).mkdir(parents=True)
        (app / name / "package.json").write_text(json.dumps({"name": name, "version": version}))
    (app / "package.json").write_text(json.dumps({"dependencies": {name: f"file:{name}" for name in old}}))
    options = ["--offline", "--cache", str(app / "empty-cache"), "--no-audit", "--no-fund"]
    run("npm", "install", *options, *packages.glob("borough-client-*.tgz"), cwd=app, env=env)
    print("npm install beside old libraries, without a registry: ok", flush=True)
    package, checked = app / "node_modules/borough-client", REPOSITORY / "client/typescript"
    files = [file.relative_to(package) for file in package.glob("dist/**/*.*")]
    different = [file for file in files if (package / file).read_bytes() != (checked / file).read_bytes()]
    require("the files that differ from the type-checked build", different, [])


def check_one_client(work: Path) -> None:
    """A broken tool of one language does not hold back the other's package."""
    for broken, expected in (("npm", ".whl"), ("python3", ".tgz")):
        tools, packages = work / broken, work / broken / "packages"
        tools.mkdir(parents=True)
        (tools / broken).symlink_to("/bin/false")
        env = environment(PATH=f"{tools}{os.pathsep}{os.environ['PATH']}")
        command = [REPOSITORY / "deploy/package/build-clients", packages]
        subprocess.run(command, env=env, capture_output=True, timeout=COMMAND_SECONDS, check=False)
        require(f"the packages without {broken}", {file.suffix for file in packages.iterdir()}, {expected, ".sha256"})


def check_python(what: str, app: Path, requirements: list[str | Path], env: dict[str, str]) -> None:
    python = app / "venv/bin/python"
    run(sys.executable, "-m", "venv", "--without-pip", app / "venv")
    (app / "first_write.py").write_text(first_write("python"))
    run(sys.executable, "-m", "pip", "--python", python, "install", "--no-compile", *requirements, cwd=app, env=env)
    require_first_write(f"Python, from {what}", run(python, "-c", PYTHON_FIXTURE, cwd=app, env=env))
    script = "from importlib.metadata import version; print(version('borough-client'), version('borough-server'))"
    client, server = run(python, "-c", script, cwd=app, env=env).split()
    require("the Python packages' versions", client, server)


def check_tutorial(work: Path, borough: Path) -> None:
    """Installs each client with the tutorial's commands, and starts a program with the `run` that they define."""
    work.mkdir()
    with dev(borough, work / "data", options=["--nodes", "1", "--shards", "1"]) as url:
        for language, suffix in SUFFIXES.items():
            app = work / language
            app.mkdir()
            (app / f"first{suffix}").write_text(first_write(language))
            lines = [command.line for command in installation(REPOSITORY / "docs/guide/tutorial.md", language)]
            script = "\n".join([*lines, "run first"]).replace("~/borough", shlex.quote(str(REPOSITORY)))
            env = environment(BOROUGH_ROUTER=url, PYTHONPATH="")
            output = run("bash", "-ec", script, cwd=app, env=env)
            require(f"the tutorial's installation for {language}", output.splitlines()[-1], "Ada")


def check_rust(program: Path, borough: Path, directory: Path) -> None:
    with dev(borough, directory, options=["--nodes", "1", "--shards", "1"]) as url:
        output = run(program, env=environment(BOROUGH_ROUTER=url))
        require_first_write("Rust", output + call(f"{url}/v1/users/42").text)


def check_browser(app: Path, chromium: str) -> None:
    """The page and the router have different origins, so the router must allow and expose the client's headers."""
    reports: queue.Queue[str] = queue.Queue()

    class Site(http.server.SimpleHTTPRequestHandler):
        def do_POST(self) -> None:
            reports.put(self.rfile.read(int(self.headers["Content-Length"])).decode())
            self.send_response(204)
            self.end_headers()

        def log_message(self, format: str, *arguments: object) -> None:
            pass

    (watch,) = blocks(REPOSITORY / "docs/guide/changes.md", "js")
    (app / "index.html").write_text(PAGE.replace("WATCH_EXAMPLE", watch))
    borough, data = app / "node_modules/.bin/borough", app / "data"
    with http.server.ThreadingHTTPServer(("127.0.0.1", 0), functools.partial(Site, directory=str(app))) as site:
        threading.Thread(target=site.serve_forever, daemon=True).start()
        origin = f"http://127.0.0.1:{site.server_port}"
        flags = [
            *("--headless", "--disable-gpu", "--disable-quic", "--no-first-run", "--disable-background-networking"),
            *("--disable-component-update", "--disable-sync", "--remote-debugging-port=0"),
            "--host-resolver-rules=MAP * ~NOTFOUND, EXCLUDE 127.0.0.1",
            f"--user-data-dir={app / 'profile'}",
            # Chromium's sandbox does not start as root.
            *(["--no-sandbox"] if os.geteuid() == 0 else []),
        ]
        cors = ["--set", f'cors.origins=["{origin}"]']
        with dev(borough, data, options=["--nodes", "1", "--shards", "1"]), router(borough, data, cors) as url:
            run(borough, "collection", "changes", "users", "after", env=environment(BOROUGH_ROUTER=url))
            command = [chromium, *flags, f"{origin}/#{url}"]
            with subprocess.Popen(command, stderr=subprocess.DEVNULL, start_new_session=True) as browser:
                try:
                    report = reports.get(timeout=BROWSER_SECONDS)
                finally:
                    os.killpg(browser.pid, signal.SIGKILL)
        site.shutdown()
    require("TypeScript, in Chromium", report, f"Ada London {2**63 + 1} null 44")


def main() -> None:
    parser = argparse.ArgumentParser(description=__doc__)
    parser.add_argument("borough", type=Path)
    parser.add_argument("--rust", type=Path, help="also run this build of drivers/first_write.rs")
    parser.add_argument("--chromium", help="also write a document from this browser")
    options = parser.parse_args()
    with tempfile.TemporaryDirectory(ignore_cleanup_errors=True) as temporary:
        work = Path(temporary)
        packages, env = work / "packages", bare_environment(work / "bin")
        run(REPOSITORY / "deploy/package/build", options.borough.resolve(), packages, "wheel", "npm", "clients")
        check_node(work / "node", packages, env)
        check_project(work / "project", packages, env)
        check_adapters_are_optional(work / "optional", packages, env)
        check_one_client(work / "one")
        check_python("the wheels", work / "wheels", [*packages.glob("*.whl")], env)
        from_git = f"git+{REPOSITORY.as_uri()}#subdirectory=client/python"
        check_python("the last commit's Git URL", work / "git", [from_git, *packages.glob("borough_server*.whl")], env)
        check_tutorial(work / "tutorial", options.borough.resolve())
        if options.rust:
            check_rust(options.rust.resolve(), options.borough.resolve(), work / "rust")
        if options.chromium:
            check_browser(work / "node", options.chromium)


if __name__ == "__main__":
    main()
