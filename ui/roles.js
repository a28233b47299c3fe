// Roles view: permissions and their editor.

import { administers } from './account.js';
import { call, get, getTagged } from './api.js';
import { bytesOf, pathIn, pathOf, readable, visible } from './bytes.js';
import { button, h, notify, table } from './dom.js';
import { accessView, askToChange, nameInput } from './users.js';
import { writeButton } from './writable.js';

const BUILT_IN = { root: 'everything', monitor: 'metrics', backup: 'backups and hashes, and therefore all data', join: 'joining as a member, and therefore all data' };
const urlOf = name => `v1/auth/roles/${encodeURIComponent(name)}`;

/** Returns a text that is equal for permissions on the same keys. Keys are never empty, so etcdctl starts "all keys" at the zero byte. */
function keysOf(permission) {
  const [key, prefix, start, end] = ['key', 'prefix', 'start', 'end'].map(name => pathIn(permission, name));
  const range = (from, to) => `${from || '%00'} ${to ?? ''}`;
  if (key !== undefined) return range(key, `${key}%00`);
  if (prefix === undefined) return range(start, end);
  const bytes = bytesOf(prefix);
  const last = bytes.findLastIndex(byte => byte < 0xff);
  return range(prefix, pathOf(bytes.slice(0, last + 1).map((byte, at) => (at === last ? byte + 1 : byte))));
}

const ALL_KEYS = keysOf({ prefix: '' });

/** Groups the permissions that are on the same keys. */
function bySameKeys(permissions) {
  const groups = new Map();
  for (const permission of permissions) groups.set(keysOf(permission), [...(groups.get(keysOf(permission)) ?? []), permission]);
  return [...groups.values()];
}

/** Returns the one permission that a group amounts to. */
function united([first, ...others]) {
  const access = others.every(other => other.access === first.access) ? first.access : 'readwrite';
  return keysOf(first) === ALL_KEYS ? { access, prefix: '' } : { ...first, access };
}

/** Returns the permissions of the editor's rows. As in a grant, a new or changed row replaces the stored permissions on its keys. */
function savedFrom(rows) {
  const isChanged = ({ stored, read }) => !stored.length || read().access !== united(stored).access || keysOf(read()) !== keysOf(stored[0]);
  const granted = new Set(rows.filter(isChanged).map(row => keysOf(row.read())));
  return rows.flatMap(row => (isChanged(row) ? [row.read()] : row.stored.filter(permission => !granted.has(keysOf(permission)))));
}

/** Renders a permission as a phrase. */
function describe(permission) {
  if (keysOf(permission) === ALL_KEYS) return `${permission.access} on all keys`;
  const [key, prefix, start, end] = ['key', 'prefix', 'start', 'end'].map(name => pathIn(permission, name));
  const shown = path => h('code', { class: 'key' }, readable(path));
  if (key !== undefined) return [`${permission.access} on the key `, shown(key)];
  if (prefix !== undefined) return [`${permission.access} on the prefix `, shown(prefix)];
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
  }, list.node, administers() && h('div', { class: 'actions' }, writeButton('Add role…', () => view.run(editRole))));

  const action = (text, does, role, props) => writeButton(text, () => view.run(does, role), { 'aria-label': `${text} ${role.name}`, ...props });
  const row = role => h('tr', {}, h('th', { scope: 'row', class: 'key' }, visible(role.name)),
    h('td', {}, role.builtin ? `Built in: ${BUILT_IN[role.name]}` : role.permissions.length ? permissionList(role.permissions) : 'none'),
    h('td', { class: 'key' }, role.users.map(visible).join(', ') || 'none'),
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
  const [role, tag] = isNew ? [{ permissions: [] }, ''] : await getTagged(urlOf(name));
  const [newName, list, rows] = [nameInput(), h('ul', { class: 'plain permissions' }), new Set()];
  const more = button('Add permission', () => add([]).querySelector('input').focus());
  function add(stored) {
    const remove = () => {
      rows.delete(row);
      row.node.remove();
      more.focus();
    };
    const row = { stored, ...permissionRow(stored.length ? united(stored) : blank, remove) };
    rows.add(row);
    return list.appendChild(row.node);
  }
  (isNew ? [[]] : bySameKeys(role.permissions)).forEach(add);
  const rule = !isNew && h('p', { class: 'quiet' }, 'A new permission replaces the existing one for the same keys.');
  const body = h('div', {}, isNew && h('label', {}, 'Name', newName), h('fieldset', {}, h('legend', {}, 'Permissions'), list, more), rule);
  const act = () => call('PUT', urlOf(name ?? newName.value), { permissions: savedFrom([...rows]) }, undefined, isNew ? { 'If-None-Match': '*' } : { 'If-Match': tag });
  if (await askToChange({ title: isNew ? 'Add role' : `Edit the role ${visible(name)}`, body, yes: 'Save', act }, isNew)) notify(`Saved the role ${name ?? newName.value}.`);
}

async function removeRole({ name, users }) {
  const [, tag] = await getTagged(urlOf(name));
  const body = h('p', {}, users.length ? `These users lose its permissions: ${users.map(visible).join(', ')}.` : 'No user has this role.');
  const act = () => call('DELETE', urlOf(name), undefined, undefined, { 'If-Match': tag });
  if (await askToChange({ title: `Remove the role ${visible(name)}?`, body, yes: 'Remove', typed: name, danger: true, act })) notify(`Removed the role ${name}.`);
}
