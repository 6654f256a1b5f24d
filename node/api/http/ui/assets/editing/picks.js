// A multi-select field for `form`. Each selected value is a tag with a remove button.
import { fill, h, uid } from "../dom.js";
import { icon } from "../parts/icon.js";

/**
 * Return the field. `offer(options)` sets the suggestions, and `free` also accepts other values. `value` is the
 * initial selection, and `noun` names one item.
 */
export function picks(name, label, { noun, value = [], free = false, hint }) {
  let chosen = [...value];
  let known = null; // until the options load, the server validates the input
  const id = uid(name);
  const list = h("datalist", { id: `${id}-list` });
  const problem = h("p", { class: "problem", id: `${id}-problem`, "aria-live": "polite" });
  const input = h("input", {
    id, type: "text", list: list.id, dir: "auto", spellcheck: "false", autocomplete: "off", placeholder: `Add a ${noun}`,
    "aria-describedby": `${id}-problem${hint ? ` ${id}-hint` : ""}`,
    oninput: ({ inputType }) => (inputType === "insertReplacementText" || !inputType) && known?.includes(input.value) && add(),
    // Do not add on blur: the new tag would move the button that the user is about to click.
    onkeydown: (event) => event.key === "Enter" && input.value.trim() && (event.preventDefault(), add()),
  });
  const tags = h("ul", { class: "picked", "aria-label": label });
  const element = h("div", { class: "field" }, h("label", { for: id }, label, h("span", { class: "faint" }, " optional")), tags, input, list, hint && h("p", { class: "hint", id: `${id}-hint` }, hint), problem);

  function add() {
    const text = input.value.trim();
    if (!free && known && !known.includes(text)) return showError(`There is no ${noun} ${text}.`);
    if (!chosen.includes(text)) chosen.push(text);
    input.value = "";
    showError("");
    draw();
    return true;
  }

  function showError(text) {
    fill(problem, text);
    input.setAttribute("aria-invalid", text ? "true" : "false");
    return !text;
  }

  function remove(one) {
    chosen = chosen.filter((other) => other !== one);
    draw();
    input.focus();
  }

  function draw() {
    tags.hidden = !chosen.length;
    fill(tags, chosen.map((one) => h("li", {}, h("span", { dir: "auto" }, one), h("button", { type: "button", "aria-label": `Remove ${one}`, onclick: () => remove(one) }, icon("close")))));
    fill(list, (known ?? []).filter((one) => !chosen.includes(one)).map((one) => h("option", { value: one })));
  }

  draw();
  return {
    name, element, input,
    read: () => [...new Set([...chosen, input.value.trim()].filter(Boolean))], // `valid` adds what is still in the input
    valid: () => !input.value.trim() || add(),
    load(next) {
      chosen = [...next];
      draw();
    },
    offer(next) {
      known = next;
      draw();
    },
  };
}
