// Browser and API helpers for the tests.

import assert from 'node:assert/strict';

export const put = (member, key, body, query = '') => fetch(`${member.url}/v1/kv/${key}${query}`, { method: 'PUT', body });

export async function read(member, key) {
  const response = await fetch(`${member.url}/v1/kv/${key}`, { headers: { accept: 'application/json' } });
  return response.ok ? response.json() : undefined;
}

export const open = (page, member, view) => page.goto(`${member.url}/ui${view}`);
export const button = (page, name) => page.getByRole('button', { name, exact: false });
export const tree = page => page.getByRole('navigation', { name: 'Keys' });
export const area = page => page.getByRole('textbox', { name: 'Value' });
export const shows = (page, text) => page.getByText(text).first().waitFor();

export const PASSWORD = 'correct horse';

/** Starts a member with one key and authentication. `auth` sends a request to /v1/auth as root. */
export async function startWithUsers(alone) {
  const member = await alone();
  const headers = {};
  const auth = async (method, path, body) => {
    const response = await fetch(`${member.url}/v1/auth${path}`, { method, headers, body: JSON.stringify(body) });
    assert.ok(response.ok, `${method} ${path}: ${response.status}`);
    return response.status === 204 ? undefined : response.json();
  };
  await put(member, 'greeting', 'hello');
  await auth('PUT', '/users/root', { roles: ['root'] });
  await auth('PUT', '/users/alice', { roles: ['root'], password: PASSWORD });
  const root = (await auth('POST', '/tokens', { user: 'root' })).token;
  headers.authorization = `Bearer ${root}`;
  await auth('PUT', '', { enabled: true });
  const tokens = async () => (await auth('GET', '/tokens')).tokens.filter(({ user }) => user === 'alice');
  const as = (token, method, path, body) => fetch(`${member.url}${path}`, { method, body, headers: { authorization: `Bearer ${token}` } });
  return { member, auth, tokens, root, as };
}

export async function logIn(page, user = 'alice', secret = PASSWORD) {
  const dialog = page.getByRole('dialog');
  await dialog.getByLabel('User name').fill(user);
  await dialog.getByLabel('Password or token').fill(secret);
  await dialog.getByRole('button', { name: 'Log in' }).click();
  await button(page, 'Log out').waitFor();
}
