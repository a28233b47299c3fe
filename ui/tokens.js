// Tokens view. A user without the role `root` sees only its own tokens, and its permissions.

import { hasRole, me } from './account.js';
import { call, get, isPasswordLogin, sessionTokenId } from './api.js';
import { duration, visible } from './bytes.js';
import { ask, copyable, h, link, notify, table } from './dom.js';
import { readOnly } from './kv.js';
import { permissionList } from './roles.js';
import { accessView } from './users.js';
import { writeButton } from './writable.js';

const LIFETIMES = [['1h', '1 hour'], ['8h', '8 hours'], ['720h', '30 days'], ['8760h', '1 year'], ['', 'no expiry']];

/** `#/tokens`, `#/tokens?user=NAME` */
export function tokens(_, query) {
  const only = query.get('user');
  const list = table('Tokens', ['ID', 'User', 'Label', 'Expires', 'Actions']);
  const view = accessView('Tokens', async () => {
    const found = (await get('v1/auth/tokens')).tokens.filter(({ user }) => only === null || user === only);
    list.show(found.map(({ remaining, ...token }) => ({ ...token, expires: remaining === undefined ? 'never' : `in ${duration(remaining)}` })), row, 'No tokens.');
  }, only !== null && h('p', { class: 'facts' }, 'Tokens of ', h('span', { class: 'key' }, visible(only)), ' · ', link('All tokens', '#/tokens')), list.node,
  !readOnly && h('div', { class: 'actions' }, writeButton('New token…', () => view.run(create, only ?? me.user))),
  !hasRole('root') && [h('h2', {}, 'Your permissions'), h('p', {}, 'Roles: ', h('span', { class: 'key' }, me.roles.join(', ') || 'none')), permissionList(me.permissions)]);

  const row = token => h('tr', {}, h('th', { scope: 'row' }, token.id, token.id === sessionTokenId() && h('span', { class: 'quiet' }, ' (this session)')),
    h('td', { class: 'key' }, visible(token.user)), h('td', { class: 'key' }, token.label || '–'), h('td', {}, token.expires),
    h('td', {}, !readOnly && writeButton('Revoke…', () => view.run(revoke, token), { class: 'danger', 'aria-label': `Revoke… token ${token.id}` })));
  return view;
}

async function create(preferred) {
  const names = hasRole('root') ? (await get('v1/auth/users')).users.map(({ name }) => name) : [me.user];
  if (!names.length) throw new Error('A token belongs to a user. Add a user first.');
  const user = h('select', {}, names.map(name => h('option', { value: name, selected: name === preferred }, visible(name))));
  const label = h('input', { autocomplete: 'off' });
  const lifetime = h('select', {}, LIFETIMES.map(([value, text]) => h('option', { value, selected: value === '720h' }, text)));
  const derived = isPasswordLogin()
    ? 'You logged in with a password, so the token is revoked when you log out, and after 12 hours at the latest. '
    : 'The token is revoked with your own credentials, unless they are an independent token of an administrator. ';
  const body = h('div', {}, h('label', {}, 'User', user), h('label', {}, 'Label (optional)', label), h('label', {}, 'Lifetime', lifetime),
    me.user !== null && h('p', { class: isPasswordLogin() ? 'notice' : 'quiet small' }, derived, 'For a service, run ', h('code', {}, 'metcd --local token new USER'), ' on a member.'));
  /** @type {any} */
  let created;
  const act = async () => (created = await call('POST', 'v1/auth/tokens', { user: user.value, label: label.value || undefined, ttl: lifetime.value || undefined }));
  if (!await ask({ title: 'New token', body, yes: 'Create', act })) return;
  const expiry = created.ttl ? ` It expires in ${duration(created.ttl)}.` : '';
  await ask({ title: `Token for ${created.user}`, no: 'Close', body: h('div', {}, h('p', {}, `Copy the token now. It cannot be shown again.${expiry}`), copyable(created.token)) });
}

async function revoke({ id, user }) {
  const body = h('p', {}, `Clients of ${user} that use this token, or a token that was derived from it, lose access immediately.`, id === sessionTokenId() && ' This includes your session.');
  if (await ask({ title: `Revoke token ${id}?`, body, yes: 'Revoke', danger: true, act: () => call('DELETE', `v1/auth/tokens/${id}`) })) notify(`Revoked token ${id}.`);
}
