// Single sign-on with an OIDC auth method: the buttons that start it, its callback, and logging out.
//
// A login is bound to the tab that started it. Its `state` and a secret nonce wait in sessionStorage and are used
// once, so a callback URL from somebody else logs nobody in, and a leaked one is useless elsewhere.
import { get, send, token } from "./api.js";
import { selected } from "./datacenters/selected.js";
import { fill, h } from "./dom.js";
import { toast } from "./parts/toast.js";

const CALLBACK = "/ui/oidc/callback";
const PENDING = "lictor-pending-login";
const ANONYMOUS = { anonymous: true, quiet: true };

/** Return a URL for the datacenter of a login, which need not be the selected one. */
const inDc = (url, dc) => `${url}?dc=${encodeURIComponent(dc)}`;

/** The login that created the current token, as `{ label, dc }`; null if there is none. */
export const currentLogin = () => JSON.parse(token.login());

/** Return an element that gets a button for each auth method that allows a login from the web UI. */
export function loginButtons() {
  const element = h("div", { class: "logins", hidden: true });
  const problem = h("p", { class: "problem", role: "alert" });
  const button = ({ Name, DisplayName }) => {
    const label = DisplayName || Name;
    const onclick = () => start(Name, label).catch((error) => fill(problem, error.message));
    return h("button", { class: "button primary", type: "button", onclick }, `Log in with ${label}`);
  };
  get("/v1/acl/oidc/methods", ANONYMOUS).then(
    (methods) => (fill(element, methods.map(button), problem, h("p", { class: "hint" }, "or paste a token")).hidden = !methods.length),
    () => {}, // a token can still be pasted
  );
  return element;
}

async function start(method, label) {
  const nonce = [...crypto.getRandomValues(new Uint8Array(24))].map((byte) => byte.toString(16).padStart(2, "0")).join("");
  const body = { AuthMethod: method, RedirectURI: location.origin + CALLBACK, ClientNonce: nonce };
  const url = new URL((await send("POST", "/v1/acl/oidc/auth-url", body, ANONYMOUS)).AuthURL);
  if (!["http:", "https:"].includes(url.protocol)) throw new Error("The provider's address is not an HTTP URL.");
  const back = location.pathname === CALLBACK ? "/ui/" : location.pathname + location.search;
  sessionStorage.setItem(PENDING, JSON.stringify({ method, label, nonce, state: url.searchParams.get("state"), dc: selected, back }));
  location.assign(url);
}

/** Exchange the code in the page's URL for a token, and return to where the login started. Throws the reason if that fails. */
export async function finishLogin() {
  const params = new URLSearchParams(location.search);
  history.replaceState(null, "", CALLBACK);
  const pending = JSON.parse(sessionStorage.getItem(PENDING));
  if (!pending || params.get("state") !== pending.state) throw new Error("This login was not started in this tab, or is already finished.");
  sessionStorage.removeItem(PENDING);
  const { method, label, nonce, state, dc, back } = pending;
  if (!params.get("code")) throw new Error(`The provider rejected the login: ${params.get("error_description") || params.get("error") || "it returned no code"}`);
  const body = { AuthMethod: method, State: state, Code: params.get("code"), ClientNonce: nonce };
  const { SecretID } = await send("POST", inDc("/v1/acl/oidc/callback", dc), body, ANONYMOUS);
  token.store(SecretID, JSON.stringify({ label, dc }));
  location.replace(back);
}

/** Forget the token. If a login created it, delete it too. */
export async function logOut() {
  const login = currentLogin();
  let problem = "";
  try {
    if (login) await send("POST", inDc("/v1/acl/logout", login.dc), undefined, { quiet: true });
  } catch (error) {
    if (error.reason !== "token-not-found") problem = error.message;
  }
  token.set("");
  if (problem) toast(`This tab has forgotten the token, but could not delete it: ${problem}`, "bad");
}
