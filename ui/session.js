// The end of a login, by a logout, an expiry, a revocation or a changed password.
//
// - All data of a login is in `root` or in memory. Its end aborts all requests, removes `root` from the document, and reloads the page.
// - The reload waits for the next login if an edit is unsaved, or if the member is unreachable. Only the same user gets the edit back.
// - A login does not outlast its page. The button Back could otherwise return to it after a logout on another member.
// - The browser's history cannot be deleted. Each entry therefore names its login, and loses its URL without that login.

import { call, closeLogin, loggedIn, pause, resumeRequests, sessionTokenId, storeLogin } from './api.js';
import { button, fill, h, root } from './dom.js';
import { showLogin } from './signin.js';

/** @import { Login } from './api.js' */

const INVALID = 'Your login has expired or was revoked, for example by a change of the password.';
const LEFT = 'Your login was closed, because you left the web UI.';
/** A member that accepts connections without responding delays a link by this time. */
const MAX_LEAVING_MS = 4000;

/** Replaces `root` until the reload. */
const cover = h('main');
let isReloading = false;

/**
 * Replaces the URL fragment of the current history entry, and assigns the entry to the current login.
 * @param {string} hash
 */
export function setUrl(hash) {
  history.replaceState({ ...history.state, login: sessionTokenId() }, '', location.pathname + hash);
}

/** @param {object | null} [state] */
const clearUrl = (state = null) => history.replaceState(state, '', location.pathname);

function clearForeignUrl() {
  if (history.state?.login && history.state.login !== sessionTokenId()) clearUrl();
}

/**
 * Returns the reason why the previous login was closed, once.
 * @returns {string | undefined}
 */
export function takeNotice() {
  const notice = history.state?.notice;
  if (notice) clearUrl();
  return notice;
}

/** Discards all data of the page, including an unsaved edit, and keeps the URL. */
export function reloadView() {
  root.remove();
  isReloading = true;
  location.reload();
}

/** @param {string} [notice] */
function reload(notice) {
  isReloading = true;
  clearUrl({ notice });
  location.reload();
}

/** Removes all data of the login from the document, the URL and the storage. Returns the login. */
function hidePage() {
  const login = closeLogin();
  for (const dialog of root.querySelectorAll('dialog')) dialog.close();
  root.replaceWith(cover);
  document.title = 'Log in – metcd';
  clearUrl();
  return login;
}

/**
 * @param {string} title
 * @param {string} text
 * @param {...HTMLElement} actions
 */
function showCover(title, text, ...actions) {
  fill(cover, h('h1', { tabindex: '-1' }, title), h('p', { role: 'alert' }, text), h('div', { class: 'actions' }, actions));
  cover.firstChild.focus();
}

/**
 * Starts a login in a new page. This page sends no request with it.
 * @param {Login} login
 */
function startOver(login) {
  storeLogin(login);
  reload();
}

/**
 * Closes a login that the member has rejected.
 * @param {boolean} wasDeleting
 * @param {{user: string | null, resumed: () => void}} [edit] The owner of an unsaved edit.
 */
export function closeInvalidLogin(wasDeleting, edit) {
  const { hash } = location;
  hidePage();
  const reason = wasDeleting ? `${INVALID} A deletion or an Undo was interrupted, and may be incomplete.` : INVALID;
  if (!edit) return reload(reason);
  const notice = `${reason} An unsaved edit is kept for the same user. A login as another user discards it.`;
  const logIn = () => showLogin(login => {
    if (login.user !== edit.user) return startOver(login);
    storeLogin(login);
    resumeRequests();
    cover.replaceWith(root);
    setUrl(hash);
    edit.resumed();
  }, notice);
  showCover('Login required', notice, button('Log in', logIn));
  logIn();
}

/** Logs out, and revokes a password login. A token that the user entered stays valid, because it may be in use elsewhere. */
export const logOut = () => finishLogout(hidePage());

/**
 * Logs out, and opens the page of another member. The connected member can be unreachable, so a failed revocation does not stop that.
 * @param {string} url
 */
export async function logOutTo(url) {
  const { id, token } = hidePage();
  showCover('Logging out…', '');
  if (id) await Promise.race([revoke({ id, token }).catch(() => {}), pause(MAX_LEAVING_MS)]);
  isReloading = true;
  location.assign(url);
}

/** @param {Pick<Login, 'id' | 'token'>} login */
const revoke = ({ id, token }) => call('DELETE', `v1/auth/tokens/${id}?timeout=3s`, undefined, token);

/** @param {Pick<Login, 'id' | 'token'>} login */
async function finishLogout(login) {
  const { id } = login;
  const done = id ? 'You have logged out.' : 'You have logged out. The token that you entered stays valid.';
  showCover('Logging out…', '');
  try {
    // Without the member, a reload would show an error page of the browser.
    await (id ? revoke(login) : call('GET', 'version', undefined, null));
  } catch (problem) {
    // An invalid token needs no revocation.
    if (problem.code !== 'unauthenticated') {
      const text = id ? `Your token could not be revoked, and stays valid for up to 12 hours. Retry, or run “metcd token remove ${id}”.` : done;
      const retry = button('Retry', () => finishLogout(login));
      return showCover('Logged out', `${text} ${problem.message}`, retry, button('Log in', () => showLogin(startOver)));
    }
  }
  reload(done);
}

/** Closes a login to which the history has returned from another page. A duplicated tab also looks like that, so the token is not revoked. */
function closeLeftLogin() {
  if (!loggedIn()) return;
  closeLogin();
  resumeRequests();
  clearUrl({ notice: LEFT });
}

// These listeners precede the listeners of the views.
addEventListener('hashchange', clearForeignUrl);
addEventListener('beforeunload', event => isReloading && event.stopImmediatePropagation());
// The back/forward cache can return a page whose login was closed in a later page.
addEventListener('pageshow', ({ persisted }) => {
  if (!persisted) return;
  closeLeftLogin();
  reloadView();
});
const [arrival] = /** @type {PerformanceNavigationTiming[]} */ (performance.getEntriesByType('navigation'));
// A browser also restores a tab from the history after it has freed the memory of that tab.
if (arrival?.type === 'back_forward' && !Reflect.get(document, 'wasDiscarded')) closeLeftLogin();
clearForeignUrl();
