// Knows whether anything on the page has unsaved changes. Every `form` registers here, and every way of leaving asks here.

const editors = new WeakMap();

/** Register a form. `isEdited` returns whether it has unsaved changes. */
export const guard = (form, isEdited) => editors.set(form, isEdited);

/** Whether a form within `scope` has unsaved changes. */
export const hasUnsaved = (scope = document) => [...scope.querySelectorAll("form")].some((form) => editors.get(form)?.());

// A reload, another datacenter and another site all load a new page, and only the browser can ask then.
addEventListener("beforeunload", (event) => hasUnsaved() && event.preventDefault());
