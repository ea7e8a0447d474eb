// Modal dialogs: confirmations and the list of keyboard shortcuts.

import { html, render } from "./vendor/htm-preact.js";

const KEYS = [
  ["/", "filter"], ["j k ↓ ↑", "move between rows"], ["Enter", "show logs and failures"],
  ["Esc", "close the panel"], ["x", "select the row; Shift+x selects a range"], ["r", "restart"], ["s", "stop or start"],
  ["Shift+k", "kill"], ["?", "show shortcuts"],
];

function show(content, name) {
  const dialog = document.createElement("dialog");
  dialog.className = name;
  dialog.setAttribute("aria-labelledby", "dialog-title");
  document.body.append(dialog);
  render(content(dialog), dialog);
  dialog.addEventListener("click", (event) => event.target === dialog && dialog.close());
  dialog.showModal();
  return new Promise((resolve) => {
    dialog.addEventListener("close", () => {
      render(null, dialog);
      dialog.remove();
      resolve(dialog.returnValue);
    });
  });
}

/** Show a confirmation dialog, and resolve to true if the user confirms. */
export async function askToConfirm(question, explanation, label, isDangerous) {
  const answer = await show(
    () => html`<form method="dialog">
      <h2 id="dialog-title">${question}</h2>
      <p>${explanation}</p>
      <menu>
        <button value="" autofocus=${isDangerous}>Cancel</button>
        <button value="yes" class=${isDangerous ? "danger" : "primary"} autofocus=${!isDangerous}>${label}</button>
      </menu>
    </form>`,
    "question",
  );
  return answer === "yes";
}

export function showKeys() {
  return show(
    () => html`<form method="dialog">
      <h2 id="dialog-title">Keyboard shortcuts</h2>
      <dl class="keys">${KEYS.map(([keys, what]) => html`<div>
        <dt>${keys.split(" ").map((key) => html`<kbd>${key}</kbd> `)}</dt><dd>${what}</dd></div>`)}</dl>
      <p>Worker commands apply to the focused row.</p>
      <menu><button autofocus>Close</button></menu>
    </form>`,
    "help",
  );
}
