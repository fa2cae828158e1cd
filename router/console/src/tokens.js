// The tokens page: lists, creates and revokes bearer tokens.
import { admin, hasStatus, query, session } from "./api.js";
import {
  amount, ask, badge, button, caution, checkbox, code, copyable, dialog, div, field, form, h, heading, message, muted, patch, replace, submit, table, time,
  toast,
} from "./ui.js";
import { changer } from "./writes.js";

const RIGHTS = ["read", "write", "admin", "monitor", "backup", "schema"];

/** Until the secret is copied, it is guarded like a draft. @param {string} token */
export function showSecret(token) {
  const element = dialog("Token created", caution("Copy it now. It cannot be shown again."), copyable("Token", token));
  element.classList.add("uncopied");
  element.oncopy = () => element.classList.remove("uncopied");
}

/** @param {Action} changed */
function createToken(changed) {
  const change = changer();
  const element = dialog("New token", form(
    async (values) => {
      const { token } = await change("POST", "tokens", {
        name: values.name,
        rights: RIGHTS.filter((right) => values[right]),
        collections: values.collections.match(/[^\s,]+/g) ?? undefined,
        partition: values.partition || undefined,
        ttl: values.days ? `${values.days}d` : undefined,
      }).catch(async (/** @type {unknown} */ error) => {
        if (!hasStatus(error, 409)) throw error;
        await changed();
        throw new Error(`${message(error)}. If its secret never reached you, revoke it and create it again.`, { cause: error });
      });
      element.close();
      showSecret(token);
      await changed();
    },
    div("fields",
      field("Name", "name", { required: true }),
      amount("Expire after (days)", "days", "Never", 90)),
    h("fieldset", { class: "row" }, h("legend", {}, "Rights"), RIGHTS.map((right) => checkbox(right, right, right === "read"))),
    div("fields",
      field("Collections, comma-separated", "collections", { placeholder: "All" }),
      field("Partition (id)", "partition", { placeholder: "All" })),
    div("row end", submit("Create"))));
}

/** @param {Token} token @param {Action} changed */
function tokenRow({ name, rights, collections, partition, created, expires, source }, changed) {
  const effect = name === session.identity?.name ? "You are signed in with this token." : "Its users lose access within seconds.";
  function revoke() {
    const change = changer();
    ask(`Revoke ${name}?`, effect, submit("Revoke", "danger"), async () => {
      await change("DELETE", `tokens/${encodeURIComponent(name)}?${query({ expect: created })}`).catch(async (/** @type {unknown} */ error) => {
        if (hasStatus(error, 404, 412)) await changed();
        throw error;
      });
      toast(`Revoked ${name}`);
      await changed();
    });
  }
  return [
    h("b", {}, name),
    div("row", rights.map((right) => badge("", right))),
    div("wrap", collections?.join(", ") || "All collections", partition && [", partition ", code(partition)]),
    created ? time(created) : "–",
    expires ? [time(expires), " ", new Date(expires) < new Date() && badge("expired")] : "Never",
    source === "catalog" ? button("Revoke…", revoke, { "aria-label": `Revoke ${name}` }) : muted("Set in the router's file"),
  ];
}

/** @type {Page} */
export async function tokens(root) {
  const list = div("card");
  async function load() {
    /** @type {Token[]} */
    const all = (await admin("GET", "tokens")).items;
    const columns = ["Name", "Rights", "Scope", "Created", "Expires", "Actions"];
    patch(list, table("Tokens", columns, all.map((token) => tokenRow(token, load)), "No tokens yet."));
  }
  replace(root,
    heading("Tokens", "Changes reach all routers without a restart", button("New token", () => createToken(load), { class: "primary" })),
    !session.identity?.tokensRequired && caution(
      "This cluster accepts requests without a token. Create an admin token, then run ", code("borough auth require"), "."),
    list);
  await load();
}
