// The page's frame: navigation, the router, and the connection and ACL status.
//
// To add a view, add a line to VIEWS below and a module in views/:
//
//     import { get, path, send } from "../api.js";             // the API; `path` escapes names
//     import { h } from "../dom.js";                           // elements; strings are always text
//     export async function show(page) {
//       page.title("Keys", h("button", { class: "button primary", onclick: add }, "New key"));
//       const rows = table({ … });                             // parts/: table, form, dialog, toast, badge, states,
//       page.root.append(rows.element);                        // format, icon; see the comment at the top of each
//       await page.follow("/v1/kv/?recurse", rows.update);     // the rows and their gap, now and on each change
//     }
//
// `page.root` is an empty container, `page.params` are the path's parameters, `page.signal` is aborted when the user leaves.
// `page.follow` is `follow`, and the frame says what ACLs hide from it. With the option `optional`, a request that is
// refused does not fail the page: the data is null, and the gap says why.
// An error that `show` throws is shown in place of the content. `page.go("/ui/keys")` navigates after an action, unless the
// user has left meanwhile. Ordinary links navigate too.
// Styles: use the classes of style.css; colours are its custom properties, so both colour schemes work.
import "./focus.js";
import { hasTypedSinceAction } from "./action.js";
import { access, ApiError, events, get, setPageSignal, setQuorumLost, onTokenNeeded, quorum, token } from "./api.js";
import { inDatacenter, selected } from "./datacenters/selected.js";
import { remoteBanner, selector } from "./datacenters/selector.js";
import { fill, h, patch } from "./dom.js";
import { hasUnsaved } from "./editing/guard.js";
import { follow, nextToken } from "./follow.js";
import { gapOfError } from "./gaps.js";
import { currentLogin, loginButtons, logOut } from "./login.js";
import { closeDialogs, dialog, mayDiscard } from "./parts/dialog.js";
import { field, form } from "./parts/form.js";
import { icon } from "./parts/icon.js";
import { failed, loading } from "./parts/states.js";
import { plural } from "./parts/format.js";
import { closeToasts, toast } from "./parts/toast.js";
import { pollStatus, onStatus, onStatusError } from "./status.js";

// Path, module in views/, and navigation label and icon. A path without a label belongs to the entry above it.
const VIEWS = [
  ["mesh", "mesh", "Mesh", "mesh"],
  ["services", "services", "Services", "services"],
  ["services/*service", "service"],
  ["gateways", "gateways", "Gateways", "gateways"],
  ["gateways/*gateway", "gateway"],
  ["nodes", "nodes", "Nodes", "nodes"],
  ["nodes/*node", "node"],
  ["intentions", "intentions", "Intentions", "intentions"],
  ["configuration", "configuration", "Configuration", "configuration"],
  ["keys", "keys", "Keys", "keys"],
  ["sessions", "sessions", "Sessions", "sessions"],
  ["access", "access", "Access", "access"],
  ["history", "history", "History", "history"],
  ["cluster", "cluster", "Cluster", "cluster"],
  ["oidc/callback", "login"],
];

const main = document.getElementById("main");
const connectionBanner = h("p", { class: "trouble", role: "alert", hidden: true });
const quorumBanner = h("div", { class: "trouble stale", role: "alert", hidden: true });
const filteredBanner = h("div", { class: "trouble note", role: "status", hidden: true });
let navigation = new AbortController();
let shownUrl = "";
let hasNavigated = false;

/** Navigate to another view, even if there are unsaved changes. `replace`: do not add a history entry. */
export function go(to, { replace = false } = {}) {
  history[replace ? "replaceState" : "pushState"](null, "", inDatacenter(to));
  return open();
}

function match(pattern, parts) {
  const names = pattern.split("/");
  const params = {};
  for (const [n, name] of names.entries()) {
    if (name.startsWith("*")) {
      params[name.slice(1)] = parts.slice(n).join("/"); // the rest of the path, for names with slashes
      return parts.length > n ? params : null;
    }
    if (name.startsWith(":") && parts[n]) params[name.slice(1)] = parts[n];
    else if (name !== parts[n]) return null;
  }
  return parts.length === names.length ? params : null;
}

async function open() {
  navigation.abort();
  navigation = new AbortController();
  const { signal } = navigation;
  shownUrl = location.href;
  setPageSignal(signal);
  closeDialogs();
  const parts = location.pathname.replace(/^\/ui\/?|\/$/g, "").split("/").map(decode);
  if (!parts[0]) return go(`/ui/${VIEWS[0][0]}`, { replace: true });
  const [view, params] = VIEWS.map((one) => [one, match(one[0], parts)]).find(([, found]) => found) ?? [];
  markCurrentLink(parts[0]);
  const root = h("div", { class: "view" });
  const heading = h("h1", { tabindex: "-1", dir: "auto" });
  const actions = h("div", { class: "actions" });
  const parentView = view && !view[2] && VIEWS.find((one) => one[0] === parts[0]);
  const up = parentView && h("a", { class: "up", href: `/ui/${parentView[0]}` }, `← ${parentView[2]}`);
  fill(main, remoteBanner, connectionBanner, quorumBanner, filteredBanner, h("div", { class: "head" }, up, heading, actions), root);
  const title = (text, ...more) => {
    fill(heading, text);
    fill(actions, more);
    document.title = [text, selected, "Lictor"].filter(Boolean).join(" · ");
  };
  const wait = setTimeout(() => root.childNodes.length || root.append(loading()), 250);
  const failure = h("div", {});
  let isFailed = false;
  function fail(error) {
    if (signal.aborted) return;
    isFailed = !hasUnsaved(root);
    if (isFailed) fill(root, failed(error, open));
    else root.prepend(fill(failure, failed(error))); // what was typed stays
  }
  const hidden = new Map();
  function forgetToken() {
    failure.remove();
    hidden.clear();
    showHidden([]);
  }
  forgetToken();
  events.addEventListener("token", forgetToken, { signal });
  const page = {
    root, params, signal, title,
    /** Return whether it has navigated. */
    async go(to, options) {
      if (signal.aborted || (hasTypedSinceAction() && !(await mayDiscard()))) return false;
      go(to, options);
      return true;
    },
    async follow(url, onData, { optional, signal: own = signal, ...options } = {}) {
      function update(data, gap) {
        root.querySelector(":scope > .loading")?.remove();
        hidden.set(url, gap?.isHidden && gap.text);
        showHidden([...new Set(hidden.values())].filter(Boolean));
        if (!isFailed) onData(data, gap);
      }
      while (!own.aborted) {
        try {
          await follow(url, update, own, options);
        } catch (error) {
          if (optional && error instanceof ApiError) onData(null, gapOfError(error));
          else fail(error);
          await nextToken(own);
        }
      }
    },
  };
  title(view ? (view[2] ?? parts.at(-1)) : "Not found");
  scrollTo(0, 0);
  pollStatus(parts[0] === "mesh" ? 2 : 4);
  if (hasNavigated) heading.focus({ preventScroll: true }); // the focused element is gone; on first load the browser sets focus
  hasNavigated = true;
  try {
    if (!view) throw Object.assign(new Error("There is no page at this address."), { status: 404 });
    const { show } = await import(`./views/${view[1]}.js`);
    if (!signal.aborted) await show(page);
  } catch (error) {
    if (!(error instanceof Error) || !signal.aborted) fail(error);
    if (!("status" in error)) throw error; // a bug: rethrow so that the console shows where
  } finally {
    clearTimeout(wait);
    root.querySelector(":scope > .loading")?.remove();
  }
}

function decode(text) {
  try {
    return decodeURIComponent(text);
  } catch {
    return text;
  }
}

// The navigation

const links = VIEWS.filter((one) => one[2]).map(([to, , label, iconName]) =>
  h("a", { href: `/ui/${to}`, data: { part: to.split("/")[0] } }, icon(iconName), h("span", {}, label)),
);
const nodeLabel = h("p", { class: "place", dir: "auto" });
const login = h("button", { class: "quiet", type: "button", onclick: () => askForToken() }, icon("user"), h("span", {}));
const theme = h("button", { class: "quiet", type: "button", onclick: nextTheme }, icon("theme"), h("span", {}));
const statusLink = h("a", { class: "pulse", href: "/ui/mesh" });
fill(
  document.getElementById("side"),
  h("a", { class: "brand", href: "/ui/" }, h("img", { src: "/ui/assets/mark.svg", alt: "", width: 26, height: 26 }), "Lictor"),
  nodeLabel,
  selector,
  statusLink,
  h("nav", { "aria-label": "Main" }, links),
  h("div", { class: "foot" }, login, theme),
);

function markCurrentLink(part) {
  for (const link of links) {
    if (link.dataset.part === part) {
      link.setAttribute("aria-current", "page");
      link.scrollIntoView({ block: "nearest", inline: "center" });
    } else link.removeAttribute("aria-current");
  }
}

const THEMES = { auto: "System colours", light: "Light colours", dark: "Dark colours" };
function nextTheme() {
  const names = Object.keys(THEMES);
  setTheme(names[(names.indexOf(document.documentElement.dataset.theme) + 1) % names.length]);
}
function setTheme(name) {
  document.documentElement.dataset.theme = name;
  localStorage.setItem("lictor-theme", name);
  fill(theme.lastChild, THEMES[name]);
  theme.title = "Switch between system, light and dark colours";
}
setTheme(localStorage.getItem("lictor-theme") in THEMES ? localStorage.getItem("lictor-theme") : "auto");

// Connection and access

/** The error of a request that is being retried. */
let connectionError = null;
const isUnreachable = () => ["unknown-datacenter", "datacenter-unreachable"].includes(connectionError?.reason) && Boolean(selected);

events.addEventListener("state", ({ detail: error }) => {
  connectionError = error;
  connectionBanner.hidden = !error;
  fill(connectionBanner, error && [icon("warning"), describeError(error), " Trying again…"]);
  showStatus();
});

function describeError({ status, message }) {
  if (isUnreachable()) return [h("b", {}, `Datacenter ${selected} is unreachable. `), `Changes will fail, and any data shown is stale. ${message}.`];
  return [h("b", {}, status ? "A request has failed. " : "Not connected. "), message];
}

events.addEventListener("written", ({ detail: warnings }) => warnings && toast(`Warning: ${warnings}`, "warn"));

// Mesh status

let remedy = "";
let outageDetails = "";
/** The last status and its gap; the status is null if the token may not read it. */
let latest = null;
onStatus((status, gap) => {
  latest = { status, gap };
  const lost = status.Troubles.find(({ Cause }) => Cause === "quorum");
  remedy = lost?.Remedy ?? "";
  outageDetails = lost?.Text ?? "";
  if (!gap?.isFailure) setQuorumLost(lost ? status.Outage || lost.Text : "");
  showStatus();
});
onStatusError((error) => {
  latest = { status: null, gap: gapOfError(error) };
  showStatus();
});
events.addEventListener("quorum", showStatus);

/** Return the sidebar's summary: its tone, icon, text, and optionally more text and a tooltip. */
function summarize() {
  if (isUnreachable()) return { tone: "bad", sign: "warning", text: "Unreachable" };
  if (quorum.lost && !remedy) return { tone: "bad", sign: "warning", text: "No leader" }; // a request failed, so the last status is out of date
  if (connectionError || latest?.gap?.isFailure) return { sign: "info", text: "Status unknown", title: latest?.gap?.text };
  if (!latest) return {};
  const { Troubles, Unverified, UnverifiedCalls, Restricted } = latest.status;
  const problems = Troubles.filter(({ Level }) => Level < 3).length;
  const warnings = Troubles.length - problems;
  const isPartial = Boolean(Unverified || Restricted || latest.gap);
  const title = isPartial && `Not everything was checked: ${Unverified || "this token lacks operator:read, acl:read, or read access to some services or nodes"}`;
  if (problems) return { tone: "bad", sign: "warning", text: plural(problems, "problem"), more: warnings > 0 && `, ${plural(warnings, "warning")}`, title };
  if (warnings) return { tone: "warn", sign: "warning", text: plural(warnings, "warning"), title };
  if (isPartial) return { sign: "info", text: "Partly checked", title };
  return { tone: "good", sign: "check", text: UnverifiedCalls?.length ? "No problem found" : "All is well" };
}

function showStatus() {
  const { tone = "", sign, text, more, title } = summarize();
  patch(statusLink, text && [icon(sign), h("span", {}, text, h("span", { class: "wide" }, more))]);
  statusLink.className = `pulse ${tone}`;
  statusLink.title = title || "";
  showQuorum();
}

function showQuorum() {
  const text = `The data may be stale, because ${quorum.lost}.`;
  main.classList.toggle("unreachable", Boolean(connectionError));
  main.classList.toggle("past", Boolean(quorum.lost || connectionError));
  quorumBanner.hidden = !quorum.lost;
  if (!quorum.lost) return;
  const advice = remedy && h("details", {}, h("summary", {}, "What to do"), h("p", {}, `${outageDetails}.`), h("p", {}, `To fix it: ${remedy}`));
  patch(quorumBanner, icon("warning"), h("p", {}, text), advice);
}

events.addEventListener("access", showAccess);
function showAccess() {
  login.hidden = !access.on && !token.get();
  fill(login.lastChild, currentLogin() ? "Logged in" : token.get() ? "Token in use" : "Use a token");
}
showAccess();

/** Say what ACLs hide from the current view. */
function showHidden(texts) {
  filteredBanner.hidden = !texts.length;
  const button = h("button", { class: "link", type: "button", onclick: () => askForToken() }, "Use another token");
  patch(filteredBanner, texts.length > 0 && [icon("access"), h("p", {}, `Some results are hidden. ${texts.join(" ")} `, button)]);
}

/** Whether a write is waiting for a token. Its view and its dialog must stay. */
let isWriteWaiting = false;

// Nothing that the previous token has loaded may stay. Under an unsaved form, the view reads its data again instead.
events.addEventListener("token", () => {
  latest = null;
  showStatus();
  closeToasts();
  if (isWriteWaiting) return;
  if (hasUnsaved()) closeDialogs((one) => !hasUnsaved(one));
  else open();
});

/** Ask for a token, and return whether it changed. `reason`: a sentence that explains the prompt. `writing`: a write is waiting for it. */
async function askForToken(reason = "", writing = false) {
  isWriteWaiting = writing;
  const changed = await dialog("Access token", (close) => [
    reason && h("p", { class: "hint" }, reason),
    currentLogin() && h("p", {}, `You are logged in with ${currentLogin().label}.`),
    loginButtons(),
    form({
      fields: [
        field("secret", "Secret ID", {
          type: "password", required: !token.get(),
          hint: "Stored in this tab only, until you close it.",
        }),
      ],
      action: token.get() ? "Change" : "Use token",
      submit: async ({ secret: pasted }) => {
        const secret = await checkedSecret(pasted);
        close(true);
        if (secret) token.set(secret);
        else await logOut();
      },
      cancel: close,
      edited: () => false, // a secret is pasted, and easily pasted again
    }),
    token.get() && h("button", { class: "link", type: "button", onclick: () => (close(true), logOut()) }, currentLogin() ? "Log out" : "Forget the token"),
  ]);
  isWriteWaiting = false;
  return changed === true;
}
onTokenNeeded(askForToken);

/** Return a pasted secret without the quotes and spaces around it. Throws if it is not valid. */
async function checkedSecret(pasted) {
  const secret = pasted.replace(/^[\s\p{Quotation_Mark}\p{Cf}]+|[\s\p{Quotation_Mark}\p{Cf}]+$/gu, "");
  const [foreign] = secret.match(/[^ -~]/u) ?? [];
  if (foreign) throw new Error(`A token cannot contain the character ${foreign}. Copy it again, as plain text.`);
  try {
    if (secret) await get("/v1/acl/token/self", { quiet: true, secret, signal: null });
  } catch (error) {
    if (error.status === 403) throw new Error(`This token is not valid in ${selected ? `datacenter ${selected}` : "this cluster"}.`);
    if (error.status !== 404) throw error; // 404: the secret of this node's acl_token_file, which is not a cluster token
  }
  return secret;
}

const showPlace = () => get("/v1/agent/self", { quiet: true, signal: null })
  .then(({ Config }) => fill(nodeLabel, selected && "Through ", Config.Datacenter, h("span", {}, " · "), Config.NodeName))
  .catch(() => fill(nodeLabel, location.host));
events.addEventListener("token", showPlace);
showPlace();

// Links within the page, and the keyboard

document.addEventListener("click", async (event) => {
  const link = event.target.closest?.("a[href]");
  if (!link || event.defaultPrevented || event.button || event.metaKey || event.ctrlKey || event.shiftKey) return;
  const to = new URL(link.href, location.href);
  if (to.origin !== location.origin || !to.pathname.startsWith("/ui/") || link.target || to.hash) return;
  event.preventDefault();
  if (await mayDiscard()) go(to.pathname + to.search);
});
document.querySelector(".skip").addEventListener("click", (event) => {
  event.preventDefault(); // following the link would count as a navigation
  main.focus();
});
let isAsking = false;
addEventListener("popstate", async () => {
  if (isAsking) return;
  isAsking = true;
  const mayLeave = await mayDiscard();
  isAsking = false;
  if (mayLeave) open();
  else history.pushState(null, "", shownUrl); // Back cannot be cancelled, only undone
});
document.addEventListener("keydown", (event) => {
  if (event.key !== "/" || event.target.matches("input, textarea, select") || event.ctrlKey || event.metaKey) return;
  const search = [...main.querySelectorAll("[data-search]")].find((one) => one.checkVisibility());
  if (!search) return;
  event.preventDefault();
  search.focus();
  search.select();
});

open();
