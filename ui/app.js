// Entry point: routing, page header and keyboard shortcuts.
//
// A view is a function of the URL fragment. It returns `node` and `title`, and optionally `path` (its key), `changed(keys)`, `dirty()`, `save()`
// `refresh()` and `close()`. It reads its data through the loaders of `current.js`.

import { hasRole, loadAccount, mayList, me } from './account.js';
import { connection, onSlow, onUnauthenticated, loggedIn, storeLogin } from './api.js';
import { backupFails } from './backup.js';
import { bytesOf, duration, number, pathOf, visible } from './bytes.js';
import { cluster } from './cluster.js';
import { freshness, resetLoaders } from './current.js';
import { isDeleting } from './deletion.js';
import { announce, ask, button, fill, h, link, root, storage, notify } from './dom.js';
import { edit } from './edit.js';
import { find, findBox } from './find.js';
import { folder, restricted } from './folder.js';
import { history as versions } from './history.js';
import { readOnly } from './kv.js';
import { leases } from './leases.js';
import * as live from './live.js';
import { locks } from './locks.js';
import { lostMembers, unreachable } from './quorum.js';
import { revisionView } from './revision.js';
import { roles } from './roles.js';
import { closeInvalidLogin, logOut, logOutTo, reloadView, setUrl, takeNotice } from './session.js';
import { showLogin } from './signin.js';
import { tokens } from './tokens.js';
import { focused, reset, reveal, tree } from './tree.js';
import { usage } from './usage.js';
import { users } from './users.js';
import { value } from './value.js';

/** The first prefix that the user can read. */
const home = () => me.prefixes[0] ?? '';
const hasOneRange = () => me.prefixes.length === 1 && me.keys.length === 0;
const views = {
  keys: () => folder(home()), folder, value, edit, new: (path, query) => edit(path, query, true), history: versions, find, locks, leases, users, roles, tokens, cluster,
  revision: revisionView,
  usage: path => {
    const prefix = path || (hasOneRange() ? home() : '');
    return mayList(prefix) ? usage(prefix) : restricted(path, 'usage');
  },
};
/** The tab of each view that has no key tree. */
const tabOf = { find: 'keys', locks: 'locks', leases: 'leases', usage: 'usage', users: 'users', roles: 'users', tokens: 'users', cluster: 'cluster' };
/** Target view of the Escape key. */
const above = { edit: 'value', new: 'keys', history: 'value', value: 'keys', folder: 'keys', revision: 'keys', find: 'keys', locks: 'keys', leases: 'keys', usage: 'keys' };

const { now } = live;
const main = h('main', { id: 'main' });
const banner = h('div', { class: 'banner', role: 'region', 'aria-label': 'State of the cluster', 'data-kind': '' });
const [stateOfMember, stateOfStore, stateOfLoad] = [h('span'), h('span', { class: 'revision' }), h('span')];
const state = h('span', { class: 'state small' }, stateOfMember, stateOfStore, stateOfLoad);
const account = h('span', { class: 'account' });
const leasesTab = link('Leases', '#/leases');
const nav = h('nav', { 'aria-label': 'Views' }, link('Keys', '#/keys'), link('Locks', '#/locks'), leasesTab, link('Usage', '#/usage'), link('Access', '#/users'),
  link('Cluster', '#/cluster'));

const preferences = storage('localStorage');
const schemes = ['light dark', 'light', 'dark'];
const scheme = button('◐', () => setScheme(schemes[(schemes.indexOf(document.documentElement.dataset.scheme) + 1) % 3]), { class: 'quiet' });
function setScheme(wanted) {
  document.documentElement.dataset.scheme = wanted;
  const name = wanted === 'light dark' ? 'system' : wanted;
  scheme.setAttribute('aria-label', `Theme: ${name}`);
  scheme.title = `Theme: ${name}`;
  preferences.set('metcd-colours', wanted);
}

let view;
let shown = '';
let name = '';
/** Views depend on the account, so they wait for it. */
let hasAccount = false;

/** Shows the view for the current URL. Unsaved changes require a confirmation. */
async function navigate(event = /** @type {HashChangeEvent} */ (undefined)) {
  // If the URL changes and returns before this event, the view is recreated, because a saved editor cannot be reused.
  const wasLeft = event !== undefined && new URL(event.oldURL).hash === shown && !view?.dirty?.();
  if (!hasAccount || !root.isConnected || (view && location.hash === shown && !wasLeft)) return;
  const wanted = location.hash;
  if (view?.dirty?.()) {
    setUrl(shown);
    if (!await ask({ title: 'Leave without saving?', body: h('p', {}, 'Unsaved changes will be lost.'), yes: 'Leave', no: 'Stay', danger: true })) return;
  }
  setUrl(wanted);
  const hadFocus = tree.contains(document.activeElement) || !view;
  view?.close?.();
  shown = wanted;
  const [address, query] = wanted.replace(/^#\/?/, '').split('?');
  const slash = address.indexOf('/');
  const path = slash < 0 ? '' : pathOf(bytesOf(address.slice(slash + 1)));
  name = slash < 0 ? address : address.slice(0, slash);
  if (!Object.hasOwn(views, name)) name = 'keys';
  if (readOnly && (name === 'edit' || name === 'new')) name = name === 'edit' ? 'value' : 'keys';
  if (tabOf[name] === 'users' && !hasRole('root')) name = 'tokens';
  document.body.dataset.view = name;
  document.body.classList.toggle('wide', name in tabOf || needsLogin());
  resetLoaders();
  view = needsLogin() ? loginView() : views[name](path, new URLSearchParams(query));
  fill(main, freshness, view.node);
  document.title = `${view.title} – metcd`;
  for (const tab of nav.children) {
    if (tab.hash === `#/${tabOf[name] ?? 'keys'}`) tab.setAttribute('aria-current', 'page');
    else tab.removeAttribute('aria-current');
  }
  if (now.status) showState();
  reveal(view.path ?? '');
  main.scrollTop = 0;
  // On a phone, the window scrolls.
  scrollTo(0, 0);
  if (!hadFocus || !tree.checkVisibility()) main.querySelector('h1')?.focus({ preventScroll: true });
}

const needsLogin = () => me.problem?.status === 401;
const loginButton = () => button('Log in', () => logIn(), { class: 'quiet' });
const loginView = () => ({ title: 'Log in', node: [h('h1', { tabindex: '-1' }, 'Login required'), h('p', {}, 'This cluster requires authentication. Log in with a password or a token.')] });

/** Why the previous login of this tab was closed. */
let notice = takeNotice();

/** Opens the login dialog over a page without a login. The page keeps its view, unless it has data from before authentication was enabled. */
function logIn() {
  const wasUnrestricted = hasAccount && me.user === null && !needsLogin();
  const loss = wasUnrestricted && view?.dirty?.() && 'Authentication was enabled. A login discards your unsaved edit. To copy the edit first, cancel this dialog.';
  showLogin(login => {
    storeLogin(login);
    if (wasUnrestricted) reloadView();
    else restart();
  }, loss || notice);
  notice = undefined;
}

const hasUnfinishedWork = () => view?.dirty?.() || isDeleting();

/** @param {() => any} leave */
async function confirmLogout(leave) {
  const body = h('p', {}, isDeleting() ? 'A deletion or an Undo is in progress, and will stay incomplete.' : 'Unsaved changes will be lost.');
  if (!hasUnfinishedWork() || await ask({ title: 'Log out?', body, yes: 'Log out', no: 'Stay', danger: true })) leave();
}

/** A link to another origin logs out, because a logout there cannot reach the login of this origin. A new tab leaves this page open. */
function followLink(event) {
  const { origin, href } = event.target.closest('a[href]') ?? location;
  if (origin === location.origin || !loggedIn() || event.ctrlKey || event.metaKey || event.shiftKey || event.altKey) return;
  event.preventDefault();
  confirmLogout(() => logOutTo(href));
}

function resume() {
  document.title = `${view.title} – metcd`;
  restart();
}

let isAsked = false;
/** Handles a 401. Without a login, the dialog opens once. After a cancellation, the button in the header reopens it. */
function requireLogin() {
  if (loggedIn()) return closeInvalidLogin(isDeleting(), view?.dirty?.() ? { user: me.user, resumed: resume } : undefined);
  if (account.textContent !== 'Log in') fill(account, loginButton());
  if (!isAsked) logIn();
  isAsked = true;
}

/** Loads all data, at startup and after a login. An editor with unsaved changes is kept. */
const restart = live.serialized(async () => {
  isAsked = false;
  await loadAccount();
  hasAccount = true;
  // No dialog has shown the notice, because the user `anonymous` exists.
  if (notice) notify(notice);
  notice = undefined;
  fill(account, me.user !== null && h('span', { class: 'key', title: me.user }, visible(me.user)),
    needsLogin() || me.isAnonymous ? loginButton() : loggedIn() && button('Log out', () => confirmLogout(logOut), { class: 'quiet' }));
  leasesTab.hidden = !hasRole('root');
  // Request the tree before the layout, because it determines the load time.
  reset(needsLogin() ? { prefixes: [], keys: [] } : me);
  if (!view?.dirty?.()) {
    view?.close?.();
    view = undefined;
    navigate();
  }
  // With several key ranges, the views reload when the revision changes.
  live.watch(hasOneRange() && !needsLogin() ? `prefix=${me.prefixes[0]}` : undefined);
});

/** Updates the status line and the banner. Unchanged links are kept, so that they stay clickable. */
function showState() {
  const { status, lostSince, leaderlessSince, problem } = now;
  const since = start => duration((Date.now() - start) / 1000);
  const member = `Member ${connection.member || ''}`;
  // Without a login, the last status is never updated.
  const isOutdated = problem?.status === 401;
  const faults = isOutdated ? '' : lostMembers() + (backupFails(status) ? 'The continuous backup has an error. ' : '');
  let kind = '';
  if (lostSince) kind = problem?.code === 'quarantined' ? 'quarantined' : 'lost';
  else if (isOutdated) kind = '';
  else if (leaderlessSince) kind = 'leaderless';
  else if (connection.stale) kind = 'stale';
  // The cluster view has the details.
  else if (faults && name !== 'cluster') kind = 'degraded';
  document.body.classList.toggle('lost', Boolean(lostSince));
  const text = {
    lost: () => `${member} has been unreachable for ${since(lostSince)}. The displayed data may be stale.`,
    quarantined: () => `${member} is quarantined: ${problem.message}.`,
    leaderless: () => `No leader for ${since(leaderlessSince)}. ${unreachable()}Changes need a leader. Showing revision ${status.revision} on member ${status.id}.`,
    stale: () => `Possibly stale: showing revision ${connection.stale.revision || status?.revision || 'unknown'} on member ${connection.stale.member}.`,
    degraded: () => faults,
  }[kind]?.() ?? '';
  const id = kind + location.hash;
  if (banner.dataset.id !== id) {
    banner.dataset.id = id;
    const others = (now.cluster?.members ?? []).filter(other => other.id !== connection.member && /^https?:/.test(other.client_url));
    fill(banner, kind && [h('span'), kind === 'degraded' && link('Show details', '#/cluster'), lostSince > 0 && others.length > 0 && [' Open this view on ', others.map(other => [link(other.name || `member ${other.id}`, `${other.client_url}/ui${location.hash}`), ' '])]]);
  }
  if (kind) banner.firstChild.textContent = text;
  if (kind !== banner.dataset.kind && !isOutdated) announce(text || faults || 'The member is reachable and has a leader.');
  banner.dataset.kind = kind;
  const rate = now.rate >= 1 ? ` · ${number(Math.round(now.rate))} changes/s` : '';
  const parts = status && !problem ? [`${status.name} · ${status.role}`, ` · revision ${number(status.revision)}`, rate] : ['', '', ''];
  [stateOfMember.textContent, stateOfStore.textContent, stateOfLoad.textContent] = parts;
  stateOfMember.title = parts[0];
}

const isPlaintext = location.protocol === 'http:' && !/^(localhost|127\.[\d.]+|\[::1\])$/.test(location.hostname);

const shortcuts = [['/', 'search'], ['e', 'edit the key'], ['h', 'show the history'], ['n', 'new key'], ['?', 'show shortcuts'], ['arrows, Home, End', 'move in the tree'],
  ['Enter', 'open'], ['Ctrl+Enter', 'save'], ['Esc', 'back']];
const help = () => ask({
  title: 'Keyboard shortcuts', no: 'Close',
  body: h('div', {}, h('p', { class: 'quiet' }, 'Single letters work while the tree has the focus.'),
    h('dl', { class: 'own' }, shortcuts.map(([key, does]) => h('div', {}, h('dt', {}, h('kbd', {}, key)), h('dd', {}, does))))),
});

const whyReadOnly = () => ask({
  title: 'The web UI is read-only', no: 'Close',
  body: h('p', {}, h('code', {}, 'http.ui = "read-only"'), ' hides the controls that write. It is not access control: the API still accepts writes.'),
});

const search = findBox(() => view?.refresh?.());

function keyDown(event) {
  if (!root.isConnected || document.querySelector('dialog[open]')) return;
  if (event.key === 'Enter' && (event.ctrlKey || event.metaKey) && view?.save) {
    event.preventDefault();
    return view.save();
  }
  if (event.key === 'Escape' && above[name] && event.target.type !== 'search') {
    const to = above[name];
    location.hash = to === 'value' && view.path ? `#/value/${view.path}` : '#/keys';
  }
  const row = focused();
  if (!row || event.ctrlKey || event.metaKey || event.altKey) return;
  const does = {
    '/': () => search.firstChild.focus(),
    '?': help,
    h: () => !row.isFolder && (location.hash = `#/history/${row.path}`),
    e: () => !row.isFolder && !readOnly && (location.hash = `#/edit/${row.path}`),
    n: () => !readOnly && (location.hash = `#/new/${row.isFolder ? row.path : row.path.replace(/[^/]*$/, '')}`),
  }[event.key];
  if (does) {
    event.preventDefault();
    does();
  }
}

setScheme(preferences.get('metcd-colours') ?? 'light dark');
root.prepend(
  link('Skip to content', '#main', { class: 'skip', onclick: event => { event.preventDefault(); main.querySelector('h1')?.focus(); } }),
  h('header', {}, link('metcd', '#/keys', { class: 'brand' }), nav, search, state,
    isPlaintext && h('span', { class: 'quiet small' }, 'not encrypted'),
    readOnly && button('read-only', whyReadOnly, { class: 'quiet small' }),
    account, scheme, button('?', help, { class: 'quiet', 'aria-label': 'Keyboard shortcuts' })),
  banner, h('div', { class: 'panes' }, tree, main));

addEventListener('hashchange', navigate);
addEventListener('keydown', keyDown);
root.addEventListener('click', followLink);
// The folder view uses the delimiter of the tree.
tree.addEventListener('change', () => view?.changed?.());
addEventListener('beforeunload', event => hasUnfinishedWork() && event.preventDefault());
onUnauthenticated(requireLogin);
onSlow(problem => notify(`${problem.message} Retrying…`));
live.on('state', showState);
// The member was unavailable at the start.
live.on('state', () => me.problem && !needsLogin() && !now.problem && now.status.ready && restart());
live.on('change', keys => view?.changed?.(keys));
restart().then(live.start);
