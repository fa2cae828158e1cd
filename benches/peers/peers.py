"""The peers: what each needs, how it is started, how its version is told, which requests it gets."""

import os
import shutil
import socket
import subprocess
import sys
from pathlib import Path

import postgres
from cluster import call, dev
from processes import Failed, free_ports

HERE = os.path.dirname(os.path.abspath(__file__))


def output(*command):
    """What a command says, on one line."""
    done = subprocess.run(command, check=False, capture_output=True, text=True)
    if done.returncode != 0:
        raise Failed(f"{' '.join(map(str, command))}: {done.stderr.strip()[-1000:]}")
    # Some tell their version on stderr.
    said = done.stdout.strip() or done.stderr.strip()
    return said.splitlines()[0] if said else ""


def listens(port):
    """Whether somebody listens on the loopback's `port`."""
    with socket.create_connection(("127.0.0.1", port), timeout=1):
        return True


def find(name):
    """The program `name`; packages put servers where not everybody's PATH looks."""
    return shutil.which(name) or shutil.which(name, path="/usr/sbin:/usr/local/sbin")


def runs(path):
    """Whether it is a program."""
    return os.path.isfile(path) and os.access(path, os.X_OK)


class Borough:
    """Three nodes, replication 3, 8 shards, one router: what `borough dev` starts."""

    loads = ("get", "put", "mix", "batchGet")
    requests = None

    def __init__(self, options, engine, settings=()):
        self.options, self.engine, self.settings = options, engine, dict(settings)

    def missing(self):
        return [] if runs(self.options.borough) else ["borough (cargo build --release -p borough, or --borough)"]

    def version(self):
        return f"{output(self.options.borough, '--version')}, engine {self.engine}, 3 nodes, 1 router"

    def start(self, servers, *flags):
        data = Path(servers.directory, "data")
        url = servers.enter(dev(self.options.borough, data, self.engine, flags, self.settings, servers.spawn))

        def whole():
            shards = call(f"{url}/admin/v1/cluster").json()["shards"]
            return url if shards and all(len(one["replicas"]) == 3 and one["state"] == "healthy" for one in shards) else None

        return [servers.wait("three replicas of every shard", whole, 120)]


class Classic:
    """nginx, FastAPI under uvicorn, Redis as a cache, one PostgreSQL that fsyncs."""

    loads = ("get", "put", "mix")
    requests = os.path.join(HERE, "requests", "classic.json")

    def __init__(self, options):
        self.options = options
        self.nginx, self.redis = find("nginx"), find("redis-server")
        self.python = self.interpreter()

    def interpreter(self):
        """The Python that has the application's packages: CLASSIC_VENV's, or this one."""
        venv = os.environ.get("CLASSIC_VENV")
        python = os.path.join(venv, "bin", "python") if venv else sys.executable
        modules = "import asyncpg, fastapi, redis.asyncio, uvicorn"
        try:
            done = subprocess.run([python, "-c", modules], check=False, capture_output=True)
        except OSError:
            return None
        return python if done.returncode == 0 else None

    def missing(self):
        needs = [
            (self.nginx, "nginx (package nginx)"),
            (self.redis, "redis-server (package redis-server)"),
            (postgres.installed(), "postgres and initdb (package postgresql)"),
            (self.python, "asyncpg, fastapi, redis, uvicorn (a venv with classic/requirements.txt; CLASSIC_VENV names it)"),
        ]
        return [text for found, text in needs if not found]

    def version(self):
        code = "import importlib.metadata as m; print(', '.join(f'{n} {m.version(n)}' for n in ('fastapi', 'uvicorn', 'redis', 'asyncpg')))"
        programs = [output(self.nginx, "-v"), output(self.redis, "--version").split(" sha=")[0], output(postgres.programs() / "postgres", "--version")]
        return ", ".join([*programs, output(self.python, "--version"), output(self.python, "-c", code), f"{self.options.workers} workers"])

    def start(self, servers):
        database = servers.enter(postgres.Server("max_connections = 200", parent=servers.directory, spawn=servers.spawn))
        database.sql("CREATE TABLE users (id text PRIMARY KEY, document jsonb NOT NULL)")
        port, application, redis = free_ports(3)
        servers.start("redis", [self.redis, "--port", str(redis), "--bind", "127.0.0.1", "--save", "", "--appendonly", "no"],
                      cwd=servers.directory)
        env = {
            **os.environ,
            "CLASSIC_POSTGRES": f"postgresql://postgres@127.0.0.1:{database.port}/postgres",
            "CLASSIC_REDIS": f"redis://127.0.0.1:{redis}/0",
            "PYTHONDONTWRITEBYTECODE": "1",
        }
        servers.wait("redis", lambda: listens(redis))
        servers.start("application", [
            self.python, "-m", "uvicorn", "app:app", "--app-dir", os.path.join(HERE, "classic"), "--host", "127.0.0.1",
            "--port", str(application), "--workers", str(self.options.workers), "--no-access-log", "--log-level", "warning",
            "--timeout-keep-alive", "600",
        ], env=env)
        with open(os.path.join(HERE, "classic", "nginx.conf"), encoding="utf-8") as file:
            text = file.read()
        for name, value in (("DIR", servers.directory), ("PORT", port), ("APPLICATION", application)):
            text = text.replace(f"@{name}@", str(value))
        conf = os.path.join(servers.directory, "nginx.conf")
        with open(conf, "w", encoding="utf-8") as file:
            file.write(text)
        servers.start("nginx", [self.nginx, "-c", conf, "-e", os.path.join(servers.directory, "nginx.log")])
        url = f"http://127.0.0.1:{port}"
        servers.wait("the application", lambda: call(f"{url}/users/nobody").status == 404)
        return [url]


PEERS = {
    "borough-sled": lambda options: Borough(options, "sled"),
    "borough-fjall": lambda options: Borough(options, "fjall"),
    "classic": Classic,
}
