// Login dialog.

import { logIn } from './api.js';
import { button, fill, h } from './dom.js';

let isOpen = false;

/** Opens the login dialog over the current view, which preserves unsaved edits. */
export function showLogin(done) {
  if (isOpen) return;
  isOpen = true;
  const name = h('input', { autocomplete: 'username', autocapitalize: 'none', spellcheck: 'false' });
  const secret = h('input', { type: 'password', autocomplete: 'current-password', required: true });
  const notice = h('p', { role: 'alert', class: 'error' });
  const dialog = h('dialog', { 'aria-labelledby': 'log-in' }, h('form', { onsubmit: submit }, h('h2', { id: 'log-in' }, 'Log in'),
    h('p', { class: 'quiet' }, 'Closing this tab ends the session. For a token, leave the user name empty.'),
    h('label', {}, 'User name', name), h('label', {}, 'Password or token', secret), notice,
    h('div', { class: 'actions' }, h('button', { class: 'primary' }, 'Log in'), button('Cancel', () => dialog.close()))));

  async function submit(event) {
    event.preventDefault();
    fill(notice);
    try {
      await logIn(name.value.trim(), name.value.trim() ? secret.value : secret.value.trim());
      dialog.close();
      done();
    } catch (problem) {
      fill(notice, problem.message);
    }
  }

  dialog.addEventListener('close', () => {
    isOpen = false;
    dialog.remove();
  });
  document.body.append(dialog);
  dialog.showModal();
}
