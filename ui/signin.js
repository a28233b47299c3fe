// Login dialog.

import { authenticate, call } from './api.js';
import { button, fill, h } from './dom.js';

let isOpen = false;

/**
 * Opens the login dialog.
 * @param {(login: import('./api.js').Login) => void} done Called with valid credentials.
 * @param {string} [reason]
 */
export function showLogin(done, reason) {
  if (isOpen) return;
  isOpen = true;
  const name = h('input', { autocomplete: 'username', autocapitalize: 'none', spellcheck: 'false' });
  const secret = h('input', { type: 'password', autocomplete: 'current-password', required: true });
  const notice = h('p', { role: 'alert', class: 'error' });
  const progress = h('p', { role: 'status', class: 'quiet' });
  const confirm = h('button', { class: 'primary' }, 'Log in');
  const dialog = h('dialog', { 'aria-labelledby': 'log-in' }, h('form', { onsubmit: submit }, h('h2', { id: 'log-in' }, 'Log in'),
    reason && h('p', { class: 'notice' }, reason),
    h('p', { class: 'quiet' }, 'For a token, leave the user name empty. Closing this tab does not revoke a login, so log out first.'),
    h('label', {}, 'User name', name), h('label', {}, 'Password or token', secret), notice, progress,
    h('div', { class: 'actions' }, confirm, button('Cancel', () => dialog.close()))));

  async function submit(event) {
    event.preventDefault();
    fill(notice);
    fill(progress, 'Logging in…');
    confirm.disabled = true;
    // Spaces can be part of a name or a password, but not of a token.
    const user = name.value.trim() && name.value;
    try {
      const login = await authenticate(user, user ? secret.value : secret.value.trim());
      if (dialog.open) {
        dialog.close();
        done(login);
      } else if (login.id) {
        await call('DELETE', `v1/auth/tokens/${login.id}`, undefined, login.token);
      }
    } catch (problem) {
      const lacksLeader = user && (problem.code === 'no_leader' || problem.code === 'timeout');
      fill(notice, lacksLeader ? 'A login with a password needs a leader, and none has responded. Log in with a token, or retry.' : problem.message);
    }
    fill(progress);
    confirm.disabled = false;
  }

  dialog.addEventListener('close', () => {
    isOpen = false;
    dialog.remove();
  });
  document.body.append(dialog);
  dialog.showModal();
}
