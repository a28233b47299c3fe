// Browser and API helpers for the tests.

import assert from 'node:assert/strict';
import { execFileSync } from 'node:child_process';
import { randomUUID } from 'node:crypto';

import { until } from './members.mjs';

/** Retries a request during an election, which a busy machine can cause at any time. */
export async function send(url, options) {
  let response;
  await until(`a result of ${url}`, async () => ![503, 504].includes((response = await fetch(url, options)).status));
  return response;
}

export async function put(member, key, body, query = '') {
  const response = await send(`${member.url}/v1/kv/${key}${query}`, { method: 'PUT', body, headers: { 'idempotency-key': randomUUID() } });
  assert.ok(response.ok, `PUT ${key}: ${response.status}`);
  return response;
}

/** Returns undefined if the key does not exist. */
export async function read(member, key) {
  const response = await send(`${member.url}/v1/kv/${key}`, { headers: { accept: 'application/json' } });
  if (response.status === 404) return undefined;
  assert.ok(response.ok, `GET ${key}: ${response.status}`);
  return response.json();
}

export const grant = async member => (await (await send(`${member.url}/v1/leases`, { method: 'POST', body: '{"ttl":900}' })).json()).id;

/** Writes the keys `PREFIX0`, `PREFIX1` and so on. */
export async function load(member, prefix, count, value) {
  const puts = Array.from({ length: count }, (_, at) => ({ put: { key: prefix + at, value } }));
  while (puts.length > 0) {
    const response = await send(`${member.url}/v1/txn`, { method: 'POST', body: JSON.stringify({ compare: [], then: puts.splice(0, 100) }) });
    assert.ok(response.ok, `POST /v1/txn: ${response.status}`);
  }
}

/** Runs a client command and returns its output. */
export const metcd = (member, ...args) => execFileSync(process.env.METCD_BIN, ['--endpoints', member.url, ...args], { stdio: 'pipe', encoding: 'utf8' });

/** Runs in the browser. The URL changes before the event `hashchange`, and the previous view stays until that event. */
export function trackNavigation() {
  window.handledHash = location.hash;
  addEventListener('hashchange', () => (window.handledHash = location.hash));
}

const navigated = page => until('the event hashchange', () => page.evaluate(() => window.handledHash === location.hash));

export const open = (page, member, view) => page.goto(`${member.url}/ui${view}`).then(() => navigated(page));
/** Waits until the page has the URL, and has left the previous view. */
export const arrives = (page, url) => page.waitForURL(url).then(() => navigated(page));
/** Waits until the first poll has loaded the members. */
export const knowsMembers = page => until('the members', () => page.evaluate(async () => Boolean((await import('/ui/live.js')).now.cluster)));
export const button = (page, name) => page.getByRole('button', { name, exact: false });
export const tree = page => page.getByRole('navigation', { name: 'Keys' });
export const area = page => page.getByRole('textbox', { name: 'Value' });
export const shows = (page, text) => page.getByText(text).first().waitFor();

/** Opens a dialog until it has the text. A dialog keeps the state of one poll, in which a slow member can appear unreachable. */
export const opensWith = (page, name, text) => until(`a dialog with "${text}"`, async () => {
  const dialog = page.getByRole('dialog');
  await button(page, name).click();
  if ((await dialog.textContent()).includes(text)) return true;
  await button(dialog, 'Cancel').click();
  return false;
});

/** Delays the matching requests until `release` is called. */
export async function hold(page, pattern) {
  // The page would abort a delayed request after its timeout.
  await page.addInitScript(() => {
    const original = window.fetch;
    window.fetch = (path, options) => original(path, { ...options, signal: undefined });
  });
  let release;
  let isRequested = false;
  const released = new Promise(resolve => (release = resolve));
  await page.route(pattern, route => {
    isRequested = true;
    return released.then(() => route.continue());
  });
  return { release, requested: () => until(`a request for ${pattern}`, () => isRequested) };
}

/** Options of a cluster that keeps its leader while a busy machine pauses a member. */
export const STABLE_LEADER = { settings: ['raft.election_ticks=100'] };

export const PASSWORD = 'correct horse';

/** Starts a member with one key and authentication. */
export const startWithUsers = async alone => enableUsers(await alone());

/** Writes one key and enables authentication. `auth` sends a request to /v1/auth as root. */
export async function enableUsers(member) {
  const headers = {};
  const auth = async (method, path, body) => {
    const response = await send(`${member.url}/v1/auth${path}`, { method, headers, body: JSON.stringify(body) });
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
  const dialog = page.getByRole('dialog', { name: 'Log in' });
  await dialog.getByLabel('User name').fill(user);
  await dialog.getByLabel('Password or token').fill(secret);
  await dialog.getByRole('button', { name: 'Log in' }).click();
  await button(page, 'Log out').waitFor();
}
