// A field for `form` that edits an intention's ordered permissions. The first match decides.
import { fill, h, uid } from "../dom.js";
import { icon } from "../parts/icon.js";
import { withJwt } from "./rows.js";

const PATHS = [["PathPrefix", "Path prefix"], ["PathExact", "Exact path"], ["PathRegex", "Path regex"], ["", "Any path"]];
const METHODS = ["GET", "HEAD", "POST", "PUT", "PATCH", "DELETE", "OPTIONS"];

/** Return a permission in a few words: "GET, POST /admin". */
export function summary(permission) {
  const { HTTP = {} } = permission;
  const path = HTTP.PathExact ?? (HTTP.PathPrefix && `${HTTP.PathPrefix}…`) ?? (HTTP.PathRegex && `~ ${HTTP.PathRegex}`) ?? "";
  const headers = (HTTP.Header ?? []).map((one) => one.Name).join(", ");
  const request = [HTTP.Methods?.join(", "), path, headers && `with ${headers}`].filter(Boolean).join(" ") || "every request";
  return request + withJwt(permission);
}

const kindOf = (http) => PATHS.find(([name]) => name && http[name])?.[0] ?? "";

/** The API takes no empty match, so "any path" with "any method" becomes the prefix of all paths. */
const asStored = (row) => (Object.keys(row.HTTP).length ? row : { ...row, HTTP: { PathPrefix: "/" } });

/** Return the field. `value`: the existing permissions. */
export function permissions(value = []) {
  let rows = value.map((one) => ({ HTTP: {}, ...structuredClone(one) }));
  const list = h("ol", { class: "permissions" });
  const problem = h("p", { class: "problem", role: "alert" });
  const add = h("button", { class: "button small", type: "button", onclick: () => change(() => rows.push(fresh()), rows.length) }, icon("add"), "Add a permission");
  const label = uid("permissions");
  const element = h(
    "div",
    { class: "field", role: "group", "aria-labelledby": label },
    h("h3", { id: label }, "Permissions"),
    h("p", { class: "hint" }, "The first permission that matches a request applies. Requests that match none are denied."),
    list,
    problem,
    h("div", {}, add),
  );

  const fresh = () => ({ Action: "allow", HTTP: { PathPrefix: "/" } });
  const tell = () => element.dispatchEvent(new Event("change", { bubbles: true }));

  function change(what, focus) {
    what();
    draw();
    tell();
    list.children[Math.min(focus, rows.length - 1)]?.querySelector("select, button")?.focus();
  }

  function draw() {
    fill(problem);
    fill(list, rows.map(line));
  }

  function line(row, n) {
    const http = row.HTTP;
    const kind = kindOf(http);
    const path = h("input", {
      class: "code", value: http[kind] ?? "", "aria-label": `Path of permission ${n + 1}`, spellcheck: "false", hidden: !kind,
      oninput: (event) => (http[kindOf(http) || select.value] = event.target.value),
    });
    const select = h(
      "select",
      {
        "aria-label": `Match type of permission ${n + 1}`,
        onchange: () => {
          for (const [name] of PATHS) delete http[name];
          if (select.value) http[select.value] = path.value || "/";
          path.value = http[select.value] ?? "";
          path.hidden = !select.value;
        },
      },
      PATHS.map(([name, text]) => h("option", { value: name, selected: name === kind }, text)),
    );
    const action = h(
      "select",
      { "aria-label": `Action of permission ${n + 1}`, class: `verdict ${row.Action}`, onchange: () => ((row.Action = action.value), (action.className = `verdict ${row.Action}`)) },
      [["allow", "Allow"], ["deny", "Deny"]].map(([name, text]) => h("option", { value: name, selected: name === row.Action }, text)),
    );
    const any = h("span", { class: "faint", hidden: Boolean(http.Methods?.length) }, "any method");
    const methods = METHODS.map((name) => {
      const pressed = () => http.Methods?.includes(name) ?? false;
      const toggle = (event) => {
        const chosen = METHODS.filter((one) => (one === name ? !pressed() : http.Methods?.includes(one)));
        const others = (http.Methods ?? []).filter((one) => !METHODS.includes(one));
        http.Methods = [...chosen, ...others];
        if (!http.Methods.length) delete http.Methods;
        event.target.setAttribute("aria-pressed", String(pressed()));
        any.hidden = Boolean(http.Methods);
        tell();
      };
      return h("button", { type: "button", "aria-pressed": String(pressed()), onclick: toggle }, name);
    });
    const move = (to, name, sign) =>
      h("button", { class: `quiet ${sign}`, type: "button", disabled: to < 0 || to >= rows.length, "aria-label": `Move permission ${n + 1} ${name}`, onclick: () => change(() => rows.splice(to, 0, ...rows.splice(n, 1)), to) }, icon("down"));
    return h(
      "li",
      {},
      h(
        "div",
        { class: "first" },
        action,
        select,
        move(n - 1, "up", "up"),
        move(n + 1, "down", "down"),
        h("button", { class: "quiet", type: "button", "aria-label": `Remove permission ${n + 1}`, onclick: () => change(() => rows.splice(n, 1), n) }, icon("remove")),
      ),
      path,
      h("div", { class: "methods", role: "group", "aria-label": `Methods of permission ${n + 1}; none chosen: all` }, methods, any),
      http.Header?.length > 0 && h("p", { class: "hint" }, "Only with the headers ", h("bdi", {}, http.Header.map((one) => one.Name).join(", ")), "; this condition is preserved."),
      withJwt(row) && h("p", { class: "hint" }, `Only${withJwt(row)}; this condition is preserved.`),
    );
  }

  draw();
  return {
    name: "permissions",
    element,
    input: add,
    read: () => rows.map(asStored),
    valid() {
      const wrong = element.hidden || rows.length ? rows.findIndex((one) => one.HTTP.PathPrefix === "" || one.HTTP.PathExact === "" || one.HTTP.PathRegex === "") : -2;
      const text = element.hidden || wrong === -1 ? "" : wrong === -2 ? "Add a permission, or choose Allow or Deny for all calls." : `Permission ${wrong + 1} needs a path.`;
      fill(problem, text);
      return !text;
    },
  };
}
