// Signing in and out. Signing out reloads the page, so that nothing of one user is left for the next.
import { admin, hasStatus, session } from "./api.js";
import { ask, button, byId, code, div, failure, field, form, h, muted, replace, submit } from "./ui.js";
import { randomId } from "./writes.js";

const REJECTED = "The token has expired or was revoked.";
const tokenField = () => field("Token", "token", { id: "token", type: "password", required: true });

/** @param {string} token @returns {Promise<Identity>} */
function identify(token) {
  if (!/^[\w.~+/=-]*$/.test(token)) throw new Error("A token contains only letters, digits and . _ ~ + / = -");
  return admin("GET", "whoami", undefined, token ? { authorization: `Bearer ${token}` } : {});
}

/** @param {string} token @param {Identity} identity */
function accept(token, identity) {
  Object.assign(session, { token, identity });
  sessionStorage.setItem("token", token);
  sessionStorage.visit ??= randomId();
  session.onSignedIn();
}

export function reload() {
  document.body.hidden = true;
  window.onbeforeunload = null;
  location.reload();
}

/** @param {string} [reason] Shown on the sign-in page. */
export function signOut(reason) {
  sessionStorage.clear();
  if (reason) sessionStorage.setItem("reason", reason);
  reload();
}

/** Marks the browser's history entry as this user's, or removes another user's search from it. */
export function claimUrl() {
  const visit = sessionStorage.getItem("visit");
  history.replaceState(visit, "", history.state && history.state !== visit ? location.hash.split("?")[0] || "#" : undefined);
}

function showLogin() {
  const reason = sessionStorage.getItem("reason");
  sessionStorage.clear();
  replace(byId("main"), div("card login", form(async ({ token }) => accept(token.trim(), await identify(token.trim())),
    h("h1", {}, "Sign in"),
    muted("Use the token printed by ", code("borough cluster init"), ", or one from your administrator. It is kept only in this tab."),
    reason && failure(reason),
    tokenField(),
    submit("Sign in"))));
  byId("token").focus();
}

export async function start() {
  const { token } = session;
  try {
    const identity = await identify(token);
    if (identity.tokensRequired && !token) showLogin();
    else accept(token, identity);
  } catch (error) {
    if (!hasStatus(error, 401, 403)) {
      replace(byId("main"), div("card login stack", h("h1", {}, "Cannot connect"), failure(error), button("Try again", start)));
    } else if (token) signOut(REJECTED);
    else showLogin();
  }
}

/** Only the same user can go on with unsaved changes. @param {boolean} hasDraft */
export function rejected(hasDraft) {
  if (!hasDraft) return signOut(session.token && REJECTED);
  if (document.getElementById("token")) return;
  const owner = (/** @type {Identity | undefined} */ who) => JSON.stringify([who?.name, who?.grants]);
  ask("Your changes are not saved",
    [h("p", {}, `${REJECTED} Enter a new one with the same name and rights, or close this dialog and copy your changes.`), tokenField()],
    [button("Discard and sign out", () => signOut(), { class: "danger" }), submit("Continue")],
    async ({ token }) => {
      const identity = await identify(token.trim());
      if (owner(identity) !== owner(session.identity)) throw new Error("This token has another name or other rights.");
      accept(token.trim(), identity);
    });
}
