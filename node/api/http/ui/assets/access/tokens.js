// Tokens: the list, and an editor that can reveal the secret.
import { events, get, path, send, token } from "../api.js";
import { scopeNote, setScope } from "../datacenters/scope.js";
import { fill, h } from "../dom.js";
import { draft } from "../editing/draft.js";
import { breadcrumbs } from "../editing/breadcrumbs.js";
import { badge } from "../parts/badge.js";
import { dialog, mayDiscard } from "../parts/dialog.js";
import { field, form } from "../parts/form.js";
import { ago } from "../parts/format.js";
import { auditButton } from "../history/audit.js";
import { operationIds } from "../history/deletion.js";
import { icon } from "../parts/icon.js";
import { toast } from "../parts/toast.js";
import { accessLink, asTyped, grantFields, grantTags, grantsOf, listLink } from "./grants.js";

const ANONYMOUS = "00000000-0000-0000-0000-000000000002";
const HIDDEN = "<hidden>";
const TTLS = [["", "Never"], ["1h", "In an hour"], ["8h", "In 8 hours"], ["24h", "In 24 hours"]];
const nameOf = (row) => row.Description || (row.AccessorID === ANONYMOUS ? "Anonymous" : row.AccessorID.slice(0, 8));

export const tokenTable = {
  label: "Tokens",
  columns: [
    { title: "Token", cell: (row) => [h("span", { dir: "auto" }, nameOf(row)), h("code", { class: "under-name" }, row.AccessorID)], sort: nameOf },
    { title: "Grants", cell: grantTags, sort: (row) => grantsOf(row).join(" ") },
    { title: "Expires", cell: (row) => (row.ExpirationTime ? ago(row.ExpirationTime) : h("span", { class: "faint" }, "never")), sort: (row) => row.ExpirationTime ?? "9", wide: true },
    { title: "Created", cell: (row) => ago(row.CreateTime), sort: (row) => row.CreateTime, wide: true },
  ],
  key: (row) => row.AccessorID,
  text: (row) => [row.Description, row.AccessorID, ...grantsOf(row)].join(" "),
  open: (row) => accessLink("token", row.AccessorID),
};

/** A secret that stays hidden until the user reveals it. */
function secretField(secret, { open = false } = {}) {
  const shown = h("code", { class: "secret" }, open ? secret : "••••••••-••••-••••-••••-••••••••••••");
  const copy = async () => {
    await navigator.clipboard.writeText(secret);
    toast("Secret copied");
  };
  const reveal = ({ currentTarget }) => {
    const hidden = shown.textContent !== secret;
    fill(shown, hidden ? secret : "••••••••-••••-••••-••••-••••••••••••");
    fill(currentTarget, hidden ? "Hide" : "Show the secret");
  };
  return h(
    "div",
    { class: "secret-field" },
    shown,
    h("div", { class: "actions" }, !open && h("button", { class: "button small", type: "button", onclick: reveal }, "Show the secret"), navigator.clipboard && h("button", { class: "button small", type: "button", onclick: copy }, icon("copy"), "Copy")),
  );
}

const handOver = (row) =>
  dialog("Token created", (close) => [
    h("p", {}, "Anyone who has this secret has the token's permissions. Share it only with the application that needs it."),
    secretField(row.SecretID, { open: true }),
    scopeNote(!row.Local),
    h("div", { class: "actions" }, h("button", { class: "button primary", type: "button", onclick: () => close() }, "Done")),
  ]);

/** Return a function that creates a token. After a lost response, it repeats the request's ID, and so gets the same token. */
function tokenCreator() {
  let unanswered = null;
  return async (url, body) => {
    const [id] = unanswered ? [unanswered] : operationIds(1);
    try {
      const made = await send("PUT", url, body, { id });
      unanswered = null;
      return made;
    } catch (error) {
      if (error.reason === "request-id-reused") {
        unanswered = null;
        throw new Error("Nothing was created, because your earlier attempt has reached the servers with other values. Look for its token in the list before you try again.");
      }
      if (!error.status || error.status >= 500) unanswered = id;
      throw error;
    }
  };
}

/** Show a token, or the form for a new one if there is no ID. */
export async function editToken(page, id) {
  const description = field("description", "Description", { lines: 2, hint: "Who or what uses it" });
  const ends = field("ends", "Expires", { options: TTLS, value: "", hint: "This cannot be changed later." });
  const grants = grantFields(page.signal, { roles: true });
  const secret = h("div", {});
  const facts = h("dl", { class: "terms" });
  const content = (row) => [asTyped(row.Description), grantsOf(row)];
  const mine = draft({
    what: "token",
    id,
    recreates: "Saving will create a new one, with another secret.",
    content,
    current: () => [...content({ Description: description.read(), ...grants.read() }), ...(id ? [] : [ends.read()])],
    load(row) {
      description.input.value = row?.Description ?? "";
      grants.load(row);
    },
  });
  const [create, clone] = [tokenCreator(), tokenCreator()];
  let last = {}; // the last version, also after its deletion

  /** Whether the token is still this version. The API has no check-and-set for tokens. */
  const isStill = async (index) => (await get(path`/v1/acl/token/${id}`)).ModifyIndex === index;

  async function save() {
    const body = { Description: description.read().trim(), ...grants.read(), Local: last.Local };
    if (mine.row()) {
      return mine.save("Token", async () => {
        if (!(await isStill(mine.index()))) throw new Error("Someone else has changed this token. See above.");
        await send("PUT", path`/v1/acl/token/${id}`, body);
      });
    }
    const made = await create("/v1/acl/token", { ...body, ExpirationTime: last.ExpirationTime, ExpirationTTL: ends.read() || undefined });
    return showCreated(made, { replace: true });
  }

  /** If the user has left, the secret is only on the new token's page. */
  async function showCreated(made, options) {
    if (await page.go(accessLink("token", made.AccessorID), options)) await handOver(made);
    else toast(`Token ${nameOf(made)} created`);
  }

  const isOwn = (row) => row.SecretID === token.get();
  const remove = mine.deleteButton({
    name: nameOf,
    object: () => `token/${id}`,
    effect: (row) => (isOwn(row) ? "You are logged in with this token, and will need another one." : "Applications that use it lose access immediately."),
    scope: (row) => scopeNote(!row.Local),
    write: async (row) => (await isStill(row.ModifyIndex)) && send("DELETE", path`/v1/acl/token/${id}`),
    then(row) {
      page.go(listLink("tokens"));
      if (isOwn(row)) token.set("");
    },
  });

  async function duplicate() {
    if (!(await mayDiscard())) return;
    try {
      await showCreated(await clone(path`/v1/acl/token/${id}/clone`, { Description: `Copy of ${nameOf(last)}` }));
    } catch (error) {
      toast(error.message, "bad");
    }
  }

  const scope = scopeNote(true);
  const fixed = id === ANONYMOUS;
  page.title(
    id ? "Token" : "New token",
    id && auditButton(() => `token/${id}`),
    id && !fixed && remove,
    id && !fixed && h("button", { class: "button", type: "button", onclick: duplicate }, icon("copy"), "Duplicate"),
  );
  const element = form({ fields: [description, ...grants.fields, ...(id ? [] : [ends])], action: id ? "Save" : "Create", scope, submit: save, edited: mine.edited, cancel: () => page.go(listLink("tokens")) });
  const card = h("section", { class: "card" }, element);
  const about = h("aside", { class: "card facts", "aria-label": "About this token" }, secret, facts);
  page.root.append(breadcrumbs([[listLink("tokens"), "Tokens"]], id || "New token"), mine.frame(id ? h("div", { class: "editor wide-side" }, card, about) : card));
  if (!id) return mine.accept();

  function tell(row) {
    setScope(scope, !row.Local);
    const term = (name, text) => [h("dt", {}, name), h("dd", {}, text)];
    last = row;
    fill(secret, h("h2", {}, "Secret"), fixed ? h("p", { class: "hint" }, "This token applies to requests that have no token.") : row.SecretID === HIDDEN ? h("p", { class: "hint" }, "Viewing the secret requires acl:write.") : secretField(row.SecretID), isOwn(row) && badge("Your current token", "note"));
    fill(facts, term("Expires", row.ExpirationTime ? ago(row.ExpirationTime) : "never"), term("Created", ago(row.CreateTime)), row.AuthMethod && term("Auth method", row.AuthMethod));
  }

  let known = "";
  function forget() { // an unsaved form keeps this page, but the secret belongs to the previous token
    known = "";
    fill(secret);
    fill(facts);
  }
  events.addEventListener("token", forget, { signal: page.signal });
  await page.follow("/v1/acl/tokens", (rows) => {
    const row = rows.find((one) => one.AccessorID === id) ?? null;
    const mark = JSON.stringify(row);
    if (mark === known) return;
    known = mark;
    mine.arrives(row);
    if (row) tell(row);
  });
}
