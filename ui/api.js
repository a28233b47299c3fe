// HTTP requests and the login session.
//
// - Reads are linearizable. Without a leader, they return the member's local state and set `connection.stale`.
// - Writes have a precondition, which the caller supplies, and an `Idempotency-Key`. They are retried until their outcome is known.
// - No request goes to another origin, and a success must come from metcd.
// - A closed login aborts all requests and blocks new ones. `session.js` has the other effects.

import { storage } from './dom.js';

/** A request error. `code` is a problem code of the API, or `unreachable`. */
export class Problem extends Error {
  constructor(status, body) {
    super(body.detail || body.title || `status ${status}`);
    Object.assign(this, { status, code: body.code, outcome: body.outcome, body });
  }
}

/** Returns the message of an error. The server words a compacted revision for clients of the API, and its response to a HEAD has no text. */
export const reasonOf = problem => (problem.status === 410
  ? 'The history no longer has this revision. Use a backup, with “metcd snapshot restore” or “metcd backup restore”.' : problem.message);

/** @typedef {{headers?: any, body?: any, signal?: AbortSignal, timeout?: number, waiting?: Function, id?: string, token?: string}} Options */

/** State of the connected member. `stale.revision` is 0 if it is unknown. `oldest` is the lowest revision that was read. Only `live.js` and this module modify it. */
export const connection = { leaderless: false, stale: undefined, oldest: Infinity, member: /** @type {number | string} */ (0) };

const session = storage('sessionStorage');
const TOKEN = 'metcd-token';
/** ID of the token, if a password login in this tab created it. */
const LOGIN = 'metcd-login';
export const loggedIn = () => session.get(TOKEN) !== null;
export const isPasswordLogin = () => session.get(LOGIN) !== null;
/** The part of the token that is no secret. */
export const sessionTokenId = () => (loggedIn() ? /^mct_(\d+)_/.exec(session.get(TOKEN))?.[1] ?? 'local' : undefined);

/** @typedef {{token: string, user: string | null, id?: string}} Login Only a password login has an `id`. */

/** The requests of the current login, including their response bodies. */
let requests = new AbortController();

/**
 * Checks a password or, if `user` is empty, a token. A token needs no quorum.
 * @returns {Promise<Login>}
 */
export async function authenticate(user, secret) {
  if (user) return call('POST', 'v1/auth/login', { user, password: secret }, null);
  // The browser would reject such a header like a network failure.
  if (!/^[!-~]+$/.test(secret)) throw new Error('This is not a token, because it has spaces or special characters. For a password, enter the user name.');
  return { token: secret, user: (await call('GET', 'v1/auth/me?consistency=serializable', undefined, secret)).user };
}

/** @param {Login} login */
export function storeLogin({ token, id }) {
  session.set(TOKEN, token);
  session.set(LOGIN, id ?? null);
}

/** Deletes the stored data of this tab, and blocks its requests until `resumeRequests`. Returns the login. */
export function closeLogin() {
  const login = { token: session.get(TOKEN), id: session.get(LOGIN) };
  requests.abort();
  session.clear();
  return login;
}

export const resumeRequests = () => (requests = new AbortController());

/** @type {Function} */
let slow = () => {};
/** Sets the default listener for retried writes. */
export const onSlow = listener => (slow = listener);

let unauthenticated = () => {};
/** Sets the listener that is called when a login is required. */
export const onUnauthenticated = listener => (unauthenticated = listener);

/** A cluster that was converted from etcd has member IDs that a number would round. They stay text. */
const exact = digits => (Number.isSafeInteger(Number(digits)) ? Number(digits) : digits);
const hasMemberIds = path => /^(status|members|leader)\b/.test(path);
const parse = (path, text) => JSON.parse(hasMemberIds(path)
  ? text.replace(/"(?:[^"\\]|\\.)*"|:(\d{16,})(?=[,}])/g, (all, digits) => (digits ? `:${JSON.stringify(exact(digits))}` : all)) : text);
const stringify = (path, body) => (hasMemberIds(path) ? JSON.stringify(body).replace(/([{,]"(?:id|remove)":)"(\d+)"/g, '$1$2') : JSON.stringify(body));

const lost = (detail = 'The member is unreachable.') => new Problem(0, { code: 'unreachable', detail, outcome: 'unknown' });

/** A gateway can send its login page with the status 200. */
const isFromMetcd = ({ headers }) => headers.has('Metcd-Member') || headers.has('Metcd-Revision');

/** Timeout for the response headers in milliseconds. Exceeds the server's own timeout. */
const TIMEOUT = 8000;
export const pause = ms => new Promise(resolve => setTimeout(resolve, ms));

/**
 * Sends a request with the session's token, unless the caller sets `token`. Throws a `Problem` on failure.
 * @param {string} path relative to the page, so that it works behind a proxy's prefix
 * @returns {Promise<Response>}
 */
async function send(method, path, options = /** @type {Options} */ ({})) {
  const { body, signal, timeout = TIMEOUT, token = session.get(TOKEN) } = options;
  const login = options.token === undefined ? requests.signal : undefined;
  if (login?.aborted) throw new Problem(401, { code: 'unauthenticated', detail: 'Your login was no longer valid.' });
  // A browser would resolve these names to other routes.
  const dots = /^[^?]*\/(\.\.?)(\?|$)/.exec(path)?.[1];
  if (dots) throw new Problem(0, { code: 'invalid_key', detail: `A browser cannot request the name “${dots}”. Use the command line.` });
  const late = new AbortController();
  const timer = setTimeout(() => late.abort(), timeout);
  const stop = AbortSignal.any([late.signal, signal, login].filter(Boolean));
  const headers = token ? { ...options.headers, Authorization: `Bearer ${token}` } : options.headers;
  let response;
  try {
    response = await fetch(path, { method, headers, body, signal: stop, cache: 'no-store', credentials: 'same-origin' });
  } catch (error) {
    if (signal?.aborted) throw error;
    throw lost();
  } finally {
    clearTimeout(timer);
  }
  // The 401 of a gateway is no verdict on the token.
  if ((response.ok || response.status === 401) && !isFromMetcd(response)) {
    throw lost('The response is not from metcd. If a gateway requires a login, reload the page.');
  }
  connection.member = exact(response.headers.get('Metcd-Member')) || connection.member;
  const revision = Number(response.headers.get('Metcd-Revision'));
  if (revision && method === 'GET') connection.oldest = Math.min(connection.oldest, revision);
  if (response.ok) return response;
  const problem = await response.json().catch(() => ({ title: response.statusText }));
  if (response.status === 401 && login && !login.aborted) {
    if (token === session.get(TOKEN)) unauthenticated();
    // The user has logged in while the request was in flight. Writes are not repeated, because they were anonymous.
    else if (method === 'GET' && !signal?.aborted) return send(method, path, options);
    // The server's advice is for clients of the API.
    if (!token) problem.detail = 'This request needs a login.';
  }
  throw new Problem(response.status, problem);
}

const withParameter = (path, parameter) => path + (path.includes('?') ? '&' : '?') + parameter;

/** Reads the member's local state, which needs no leader. Returns the response. */
export const readLocal = (method, path, options) => send(method, withParameter(path, 'consistency=serializable'), options);

/** Reads JSON. */
export async function get(path, { signal } = /** @type {Options} */ ({})) {
  const headers = { Accept: 'application/json' };
  let response;
  if (!connection.leaderless) {
    try {
      response = await send('GET', withParameter(path, 'timeout=2s'), { headers, signal });
      connection.stale = undefined;
    } catch (problem) {
      if (problem.code !== 'no_leader' && problem.code !== 'timeout') throw problem;
    }
  }
  if (!response) {
    response = await readLocal('GET', path, { headers, signal });
    connection.stale = { revision: Number(response.headers.get('Metcd-Revision')), member: connection.member };
  }
  return parse(path, await response.text());
}

/** Reads JSON and its ETag, for a later `If-Match`. */
export async function getTagged(path) {
  const response = await send('GET', path);
  return [await response.json(), response.headers.get('ETag').replace(/^W\//, '')];
}

/** Returns the member's local status. */
export const status = withSamples => send('GET', withSamples ? 'status?samples=true' : 'status', { timeout: 3000 })
  .then(async response => parse('status', await response.text()));

/** Lists the members without a leader. The connected member asks each peer for its version, and a peer that responds counts as healthy. */
export async function probeMembers() {
  const found = parse('members', await (await readLocal('GET', 'members?versions=true')).text());
  return { ...found, isProbed: true, members: found.members.map(member => ({ ...member, healthy: member.version !== null })) };
}

/** Returns a response whose body is not read yet. */
export const stream = (path, { signal } = /** @type {Options} */ ({})) => send('GET', path, { signal, timeout: 35000 });

/** Yields batches of unparsed lines of an NDJSON stream. Throws if the stream is aborted. */
export async function* lines(path, { headers, signal } = /** @type {Options} */ ({})) {
  const response = await send('GET', path, { headers: { Accept: 'application/x-ndjson', ...headers }, signal });
  const reader = response.body.pipeThrough(new TextDecoderStream()).getReader();
  let rest = '';
  for (;;) {
    const { done, value } = await reader.read();
    if (done) return;
    const whole = (rest + value).split('\n');
    rest = whole.pop();
    yield whole;
  }
}

/** Returns a new idempotency key. `crypto.randomUUID` is unavailable without TLS. */
const newId = () => Array.from(crypto.getRandomValues(new Uint8Array(16)), byte => byte.toString(16).padStart(2, '0')).join('');

const RETRYABLE = new Set(['unreachable', 'timeout', 'no_leader', 'not_ready', 'overloaded', 'shutting_down', 'internal']);

/**
 * Sends a write and retries it with one `Idempotency-Key` until its outcome is known. Calls `waiting(problem)` before each retry.
 * If `signal` aborts, throws the last problem. Passing that problem's `id` continues the same write.
 */
export async function write(method, path, { headers, body, signal, waiting = slow, id = newId() } = /** @type {Options} */ ({})) {
  const named = { ...headers, 'Idempotency-Key': id };
  let unknown = false;
  for (let wait = 250; ; wait = Math.min(wait * 2, 3000)) {
    try {
      const response = await send(method, path, { headers: named, body, timeout: 15000 });
      const revision = Number(response.headers.get('Metcd-Revision'));
      const text = await response.text().catch(() => Promise.reject(lost()));
      return { revision, result: text ? JSON.parse(text) : undefined };
    } catch (problem) {
      const isRetryable = RETRYABLE.has(problem.code);
      // A proxy can return its own error after the member has applied the write.
      const isFromProxy = problem.status >= 500 && !problem.code;
      unknown ||= isFromProxy || (isRetryable && problem.outcome !== 'not_applied');
      // A failed precondition is the result of the write. Other errors leave the outcome of earlier attempts unknown.
      Object.assign(problem, { unknown: unknown && problem.status !== 412, id });
      if (!isRetryable) throw problem;
      waiting(problem);
      if (signal?.aborted) throw problem;
      await pause(wait);
      if (signal?.aborted) throw problem;
    }
  }
}

/** Returns the precondition headers for a compare-and-swap. */
export const unchanged = kv => (kv ? { 'If-Match': `"${kv.mod_revision}"` } : { 'If-None-Match': '*' });

/** Sends an administrative request without retries. */
export async function call(method, path, body, token, headers) {
  const options = { headers, body: body && stringify(path, body), timeout: 35000, token };
  const response = await send(method, path, options);
  const text = await response.text();
  return text ? parse(path, text) : undefined;
}
