// The building blocks of a form's description. `render.js` draws them.
//
// Each control edits the field at `path` of an object: the entry, or an item of a list. Common options:
//
//     hint, placeholder, required
//     when(object)             whether the field has an effect; if not, it is shown only while set, and must be cleared
//     suggest(known, object)   autocomplete values; `known` has the cluster's `services` and `entries`
//     size                     "narrow" or "full"
import { read } from "./paths.js";

const trimmed = (text) => text.trim();
const isScalar = (value) => typeof value !== "object";

export const text = (path, label, options) => ({ type: "input", path, label, format: String, parse: trimmed, accepts: isScalar, ...options });

export const number = (path, label, options) =>
  text(path, label, {
    size: "narrow",
    numeric: true,
    parse: (typed) => (typed.trim() && Number.isFinite(Number(typed)) ? Number(typed) : typed.trim()),
    check: (typed) => (Number.isFinite(Number(typed)) ? "" : `${label} must be a number.`),
    ...options,
  });

/** A list of strings, separated by commas. */
export const strings = (path, label, options) =>
  text(path, label, {
    format: (items) => items.join(", "),
    parse: (typed) => typed.split(",").map(trimmed).filter(Boolean),
    accepts: (value) => Array.isArray(value) && value.every((item) => typeof item === "string" && !item.includes(",")),
    ...options,
  });

/** PEM text, which can also be loaded from a file. */
export const pem = (path, label, options) => text(path, label, { lines: 7, size: "full", parse: (typed) => (typed.trim() ? typed : ""), ...options });

export const checkbox = (path, label, options) => text(path, label, { checkbox: true, size: "full", format: Boolean, parse: Boolean, ...options });

/**
 * `choices`: [value, label] pairs, of which the first is the default. `changed(object, value)` adjusts other fields.
 * `restores` maps the path of each of those to a function that groups the choices: the field has one value for each
 * group, which returns when the user selects a choice of that group. `String` gives each choice its own.
 */
export const select = (path, label, choices, options) => text(path, label, { choices, ...options });

/** A choice that is derived from several fields. `current(object)` returns it, and `changed(object, value)` applies it. */
export const mode = (label, choices, options) => select("", label, choices, options);

/** A list of objects. `fresh()` returns a new item, `min` is the number to keep, and `cards` frames each item. */
export const list = (path, label, noun, controls, options) => ({
  type: "list", path, label, noun, controls, fresh: () => ({}), min: 0, accepts: Array.isArray, ...options,
});

/** Controls that are collapsed unless one of them is set. */
export const section = (label, controls, options) => ({ type: "section", label, controls, ...options });

/** Starts a new row, under a heading if there is a label. */
export const newRow = (label = "", options = {}) => ({ type: "row", path: "", label, ...options });

/** Return the names of the known entries of a kind. */
export const namesOf = (known, kind) => known.entries.filter((entry) => entry.Kind === kind).map((entry) => entry.Name);

/** The JWT providers that a listener or rule requires. */
export const jwtProviders = (path, options) =>
  list(`${path}.Providers`, "JWT authentication", "JWT provider", [text("Name", "JWT provider", { required: true, suggest: (known) => namesOf(known, "jwt-provider") })], options);

/** Return a `when` condition: the field at `path` has this value. */
export const is = (path, value) => (object) => String(read(object, path) ?? "").toLowerCase() === value;
