// Modal dialogs. The browser's own <dialog> traps the focus, closes on Escape and gives the focus back.

import { h } from "./dom.js";

const TYPING_MS = 250;

let opened = 0;

export function openDialog(title, ...content) {
  const id = `dialog-${++opened}`;
  const dialog = h("dialog", { "aria-labelledby": id }, h("h2", { id }, title), content);
  dialog.addEventListener("close", () => dialog.remove());
  document.body.append(dialog);
  dialog.showModal();
  return dialog;
}

export const closeDialogs = () => document.querySelectorAll("dialog").forEach((dialog) => dialog.close());

export function field(label, attributes) {
  const defaults = { required: true, autocomplete: "off", autocapitalize: "off", spellcheck: "false" };
  return h("label.field", null, label, h("input", { ...defaults, ...attributes }));
}

export function textField(label, attributes, text) {
  return h("label.field", null, label, h("textarea", { spellcheck: "false", ...attributes }, text));
}

/** A menu of `[value, label]`. */
export function menu(label, name, options, chosen) {
  const items = options.map(([value, text]) => h("option", { value, selected: value === chosen }, text));
  return h("label.field", null, label, h("select", { name, "aria-label": label }, items));
}

export const checkbox = (label, name, checked) =>
  h("label.radio", null, h("input", { type: "checkbox", name, checked }), label);

/** Radio buttons from `[value, label, ...fields]`. Only the fields of the chosen one are shown and submitted. */
export function choice(name, legend, options) {
  options = options.filter(Boolean);
  const groups = options.map(([, , ...fields], index) => h("fieldset", { disabled: index > 0 }, fields));
  const radios = options.map(([value, label], index) => {
    const onchange = () => groups.forEach((group) => (group.disabled = group !== groups[index]));
    return h("label.radio", null, h("input", { type: "radio", name, value, checked: index === 0, onchange }), label);
  });
  return [h("fieldset", null, h("legend", null, legend), radios), groups];
}

/** Keeps `element` filled with the `preview` of a dialog's form. */
function follow(dialog, element, preview) {
  let asking, timer, shown;
  const update = (wait) => {
    const values = Object.fromEntries(new FormData(dialog.querySelector("form")));
    const subject = JSON.stringify(preview.of?.(values) ?? null);
    if (subject === shown) return;
    shown = subject;
    clearTimeout(timer);
    asking?.abort();
    const { signal } = (asking = new AbortController());
    element.textContent = subject === "false" ? "" : "Counting messages…";
    if (subject !== "false") {
      timer = setTimeout(async () => {
        const text = await preview.text(JSON.parse(subject), signal).catch((error) => error.message);
        if (!signal.aborted) element.textContent = text;
      }, wait);
    }
  };
  for (const type of ["input", "change"]) dialog.addEventListener(type, () => update(TYPING_MS));
  dialog.addEventListener("close", () => asking?.abort());
  update(0);
}

/**
 * Shows a form and calls `run` with its values. Errors stay in the dialog. Resolves to whether `run` succeeded.
 * A `preview` says beforehand what `run` would do: `of(values)` picks what that depends on, or is false while the
 * values are incomplete, and `text(picked, signal)` resolves to a sentence.
 */
export function confirm({ title, text, fields = [], preview, verb, danger = false, run }) {
  const forecast = preview && h("p.forecast", { "aria-live": "polite" });
  const problem = h("p.problem", { role: "alert" });
  const submit = h(danger ? "button.danger" : "button.primary", null, verb);
  // Where data can be lost, a second press of Enter must not be enough.
  const cancel = h("button", { type: "button", autofocus: danger, onclick: () => dialog.close() }, "Cancel");
  const onsubmit = async (event) => {
    event.preventDefault();
    // Not `disabled`, which would drop the focus.
    if (submit.ariaDisabled) return;
    submit.ariaDisabled = "true";
    cancel.textContent = "Close";
    problem.textContent = "";
    try {
      await run(Object.fromEntries(new FormData(event.target)));
      dialog.close("done");
    } catch (error) {
      problem.textContent = error.message;
      if (!dialog.open) toast(`${title} failed: ${error.message}`);
    }
    submit.ariaDisabled = null;
  };
  const buttons = h("div.buttons", null, cancel, submit);
  const dialog = openDialog(title, h("form", { onsubmit }, h("p", null, text), fields, forecast, problem, buttons));
  if (preview) follow(dialog, forecast, preview);
  return new Promise((resolve) => dialog.addEventListener("close", () => resolve(dialog.returnValue === "done")));
}

let toastTimer;

export function toast(text) {
  const element = document.getElementById("toast");
  element.textContent = text;
  clearTimeout(toastTimer);
  toastTimer = setTimeout(() => (element.textContent = ""), 6000);
}
