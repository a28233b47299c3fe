// Users view, and the frame that it shares with the roles and the tokens. Each change has a precondition.

import { administers, hasRole, me } from './account.js';
import { call, get, getTagged } from './api.js';
import { plural, visible } from './bytes.js';
import { loader } from './current.js';
import { ask, h, link, notify, table } from './dom.js';
import { reloadView } from './session.js';
import { writeButton } from './writable.js';

/** Returns a view that calls `read` now, every five seconds and after `run`. The data has no watch. */
export function accessView(title, read, ...content) {
  const reload = loader(read);
  const timer = setInterval(() => document.visibilityState === 'visible' && reload(), 5000);
  const tab = name => link(name, `#/${name.toLowerCase()}`, { 'aria-current': name === title && 'page' });
  reload();
  return {
    title,
    /** Runs an action of a button, reports its error, and reloads the view. */
    async run(action, subject) {
      await action(subject).catch(problem => notify(problem.message));
      reload();
    },
    node: [h('h1', { tabindex: '-1' }, title),
      hasRole('root') && h('nav', { class: 'tabs', 'aria-label': 'Access' }, ['Users', 'Roles', 'Tokens'].map(tab)),
      me.user === null && !me.problem && h('p', { class: 'notice' }, 'Authentication is disabled, so every client has all permissions. ', h('code', {}, 'metcd auth enable'), ' enables it.'),
      content],
    close: () => clearInterval(timer),
  };
}

/** Shows a dialog whose `act` changes a user or role. Reports a failed precondition in terms of the dialog. */
export function askToChange(question, isNew) {
  const act = () => question.act().catch(problem => {
    if (problem.status !== 412) throw problem;
    throw new Error(isNew ? 'This name is already in use.' : 'Not saved: it was changed or removed in the meantime. Close this dialog and open it again.');
  });
  return ask({ ...question, act });
}

export const nameInput = () => h('input', { required: true, pattern: '.*\\S.*', title: 'A name needs more than spaces.', autocomplete: 'off', autocapitalize: 'none', spellcheck: 'false' });
const urlOf = name => `v1/auth/users/${encodeURIComponent(name)}`;

/** `#/users` */
export function users() {
  const list = table('Users', ['User', 'Roles', 'Tokens', 'Client certificate', 'Actions']);
  const view = accessView('Users', async () => {
    const [{ users: all }, { tokens }] = await Promise.all([get('v1/auth/users'), get('v1/auth/tokens')]);
    list.show(all.map(user => ({ ...user, tokens: tokens.filter(token => token.user === user.name).length })), row, 'No users.');
  }, list.node, administers() && h('div', { class: 'actions' }, writeButton('Add user…', () => view.run(editUser))));

  const action = (text, does, name, props) => writeButton(text, () => view.run(does, name), { 'aria-label': `${text} ${name}`, ...props });
  const row = ({ name, roles, tokens, certificate }) => h('tr', {},
    h('th', { scope: 'row' }, h('span', { class: 'key' }, visible(name)), name === me.user && h('span', { class: 'quiet' }, ' (you)')),
    h('td', { class: 'key' }, roles.map(visible).join(', ') || 'none'),
    h('td', {}, link(plural(tokens, 'token'), `#/tokens?user=${encodeURIComponent(name)}`)), h('td', {}, certificate ? 'accepted' : 'no'),
    h('td', {}, administers() && h('div', { class: 'actions' }, action('Edit…', editUser, name), action('Remove…', removeUser, name, { class: 'danger' }))));
  return view;
}

/** Edits a user, or adds a user if `name` is undefined. */
async function editUser(name) {
  const isNew = name === undefined;
  const [{ roles }, [user, tag]] = await Promise.all([get('v1/auth/roles'), isNew ? [{ roles: [], certificate: false }, ''] : getTagged(urlOf(name))]);
  const newName = nameInput();
  const password = h('input', { type: 'password', autocomplete: 'new-password' });
  const certificate = h('input', { type: 'checkbox', checked: user.certificate });
  const boxes = [...new Set([...roles.map(role => role.name), ...user.roles])].map(role => [role, h('input', { type: 'checkbox', checked: user.roles.includes(role) })]);
  const losesRoot = () => name === me.user && boxes.some(([role, box]) => role === 'root' && !box.checked);
  const warning = h('p', { class: 'error', role: 'alert' });
  const warn = () => (warning.textContent = losesRoot() ? 'You remove your own role root. Only another administrator can grant it again.' : '');
  const body = h('div', {}, isNew && h('label', {}, 'Name', newName),
    h('fieldset', { onchange: warn }, h('legend', {}, 'Roles'), boxes.map(([role, box]) => h('label', { class: 'inline key' }, box, visible(role)))), warning,
    h('label', {}, isNew ? 'Password (optional)' : 'New password (optional, revokes the logins of this user)', password),
    h('label', { class: 'inline' }, certificate, 'Accept a client certificate with this name'));
  const act = () => {
    const fields = { roles: boxes.filter(([, box]) => box.checked).map(([role]) => role), certificate: certificate.checked, password: password.value || undefined };
    return call(isNew ? 'PUT' : 'PATCH', urlOf(name ?? newName.value), fields, undefined, isNew ? { 'If-None-Match': '*' } : { 'If-Match': tag });
  };
  if (!await askToChange({ title: isNew ? 'Add user' : `Edit the user ${visible(name)}`, body, yes: 'Save', act }, isNew)) return;
  if (losesRoot()) reloadView();
  else notify(`Saved the user ${name ?? newName.value}.`);
}

async function removeUser(name) {
  const [, tag] = await getTagged(urlOf(name));
  const body = h('p', {}, 'All tokens of this user are revoked, and its watches end.', name === me.user && ' This includes your session.');
  const act = () => call('DELETE', urlOf(name), undefined, undefined, { 'If-Match': tag });
  if (await askToChange({ title: `Remove the user ${visible(name)}?`, body, yes: 'Remove', typed: name, danger: true, act })) notify(`Removed the user ${name}.`);
}
