// Roles view: permissions and their editor.

import { administers } from './account.js';
import { call, get, getTagged } from './api.js';
import { pathIn, readable } from './bytes.js';
import { button, h, notify, table } from './dom.js';
import { accessView, askToChange, nameInput } from './users.js';
import { writeButton } from './writable.js';

const BUILT_IN = { root: 'everything', monitor: 'metrics', backup: 'backups and hashes, and therefore all data', join: 'joining as a member, and therefore all data' };
const urlOf = name => `v1/auth/roles/${encodeURIComponent(name)}`;

/** Renders a permission as a phrase. */
function describe(permission) {
  const [key, prefix, start, end] = ['key', 'prefix', 'start', 'end'].map(name => pathIn(permission, name));
  const shown = path => h('code', { class: 'key' }, readable(path));
  if (key !== undefined) return [`${permission.access} on the key `, shown(key)];
  if (prefix !== undefined) return prefix ? [`${permission.access} on the prefix `, shown(prefix)] : `${permission.access} on all keys`;
  return [`${permission.access} on the keys from `, start ? shown(start) : 'the first key', end ? [' to ', shown(end), ' (exclusive)'] : ' to the last key'];
}

export const permissionList = permissions => h('ul', { class: 'plain' }, permissions.map(permission => h('li', {}, describe(permission))));

/** `#/roles` */
export function roles() {
  const list = table('Roles', ['Role', 'Permissions', 'Users', 'Actions']);
  const view = accessView('Roles', async () => {
    const [{ roles: all }, { users }] = await Promise.all([get('v1/auth/roles'), get('v1/auth/users')]);
    const withUsers = all.map(role => ({ ...role, users: users.filter(user => user.roles.includes(role.name)).map(user => user.name) }));
    list.show(withUsers.sort((a, b) => Number(Boolean(a.builtin)) - Number(Boolean(b.builtin))), row);
  }, list.node, administers() && h('div', { class: 'actions' }, writeButton('Add role…', () => run(editRole))));

  const run = (action, role) => action(role).catch(problem => notify(problem.message)).then(view.reload);
  const action = (text, does, role, props) => writeButton(text, () => run(does, role), { 'aria-label': `${text} ${role.name}`, ...props });
  const row = role => h('tr', {}, h('th', { scope: 'row', class: 'key' }, role.name),
    h('td', {}, role.builtin ? `Built in: ${BUILT_IN[role.name]}` : role.permissions.length ? permissionList(role.permissions) : 'none'),
    h('td', { class: 'key' }, role.users.join(', ') || 'none'),
    h('td', {}, administers() && !role.builtin && h('div', { class: 'actions' }, action('Edit…', editRole, role), action('Remove…', removeRole, role, { class: 'danger' }))));
  return view;
}

/** Returns the editor of one permission. A range, or a key that an input would alter, can only be kept or removed. */
function permissionRow(permission, remove) {
  const text = permission.key ?? permission.prefix;
  const removal = button('×', remove, { class: 'quiet', 'aria-label': 'Remove this permission' });
  if (text === undefined || /[\r\n]/.test(text)) return { node: h('li', {}, h('span', {}, describe(permission)), removal), read: () => permission };
  const select = (label, options, chosen) => h('select', { 'aria-label': label }, options.map(value => h('option', { value, selected: value === chosen }, value)));
  const access = select('Access', ['read', 'write', 'readwrite'], permission.access);
  // An empty input must not grant all keys by accident.
  const scope = select('Scope', ['prefix', 'key', 'all keys'], permission.key !== undefined ? 'key' : text || permission.isNew ? 'prefix' : 'all keys');
  const input = h('input', { value: text, required: true, class: 'mono', 'aria-label': 'Prefix or key', autocomplete: 'off', spellcheck: 'false' });
  const update = () => (input.disabled = scope.value === 'all keys');
  scope.addEventListener('change', update);
  update();
  const read = () => ({ access: access.value, ...(input.disabled ? { prefix: '' } : { [scope.value]: input.value }) });
  return { node: h('li', {}, access, scope, input, removal), read };
}

/** Edits a role, or adds a role if there is no argument. */
async function editRole({ name } = { name: undefined }) {
  const isNew = name === undefined;
  const blank = { access: 'read', prefix: '', isNew: true };
  const [role, tag] = isNew ? [{ permissions: [blank] }, ''] : await getTagged(urlOf(name));
  const [newName, list, rows] = [nameInput(), h('ul', { class: 'plain permissions' }), new Set()];
  const more = button('Add permission', () => add(blank).querySelector('input').focus());
  function add(permission) {
    const row = permissionRow(permission, () => {
      rows.delete(row);
      row.node.remove();
      more.focus();
    });
    rows.add(row);
    return list.appendChild(row.node);
  }
  role.permissions.forEach(add);
  const body = h('div', {}, isNew && h('label', {}, 'Name', newName), h('fieldset', {}, h('legend', {}, 'Permissions'), list, more));
  const act = () => call('PUT', urlOf(name ?? newName.value), { permissions: [...rows].map(row => row.read()) }, undefined, isNew ? { 'If-None-Match': '*' } : { 'If-Match': tag });
  if (await askToChange({ title: isNew ? 'Add role' : `Edit the role ${name}`, body, yes: 'Save', act }, isNew)) notify(`Saved the role ${name ?? newName.value}.`);
}

async function removeRole({ name, users }) {
  const [, tag] = await getTagged(urlOf(name));
  const body = h('p', {}, users.length ? `These users lose its permissions: ${users.join(', ')}.` : 'No user has this role.');
  const act = () => call('DELETE', urlOf(name), undefined, undefined, { 'If-Match': tag });
  if (await askToChange({ title: `Remove the role ${name}?`, body, yes: 'Remove', typed: name, danger: true, act })) notify(`Removed the role ${name}.`);
}
