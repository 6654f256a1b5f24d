// A table's mutually exclusive filters: a row of buttons, or a dropdown if there are many.
import { h, patch } from "../dom.js";
import { figure, figureText } from "./figure.js";

const BUTTONS = 6;

/** `choose` receives the index of the chosen filter. `update` takes that index and each filter's `[gap, row count]`. */
export const filterBar = (titles, choose) => (titles.length > BUTTONS ? list : row)(titles, choose);

function row(titles, choose) {
  const buttons = titles.map((title, n) => h("button", { type: "button", onclick: () => choose(n) }, title, " ", h("span", {})));
  return {
    element: h("div", { class: "choice", role: "group", "aria-label": "Show" }, buttons),
    update: (chosen, counts) =>
      buttons.forEach((button, n) => {
        button.setAttribute("aria-pressed", String(n === chosen));
        patch(button.lastChild, figure(...counts[n]));
      }),
  };
}

/** The dropdown hides the filters that are known to match no rows. */
function list(titles, choose) {
  const options = titles.map((title, n) => h("option", { value: n }));
  const element = h("select", { "aria-label": "Show", onchange: () => choose(Number(element.value)) }, options);
  return {
    element,
    update(chosen, counts) {
      options.forEach((option, n) => {
        patch(option, `${titles[n]} (${figureText(...counts[n])})`);
        option.hidden = option.disabled = n > 0 && n !== chosen && !counts[n].some(Boolean);
      });
      element.value = chosen;
    },
  };
}
