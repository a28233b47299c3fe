// Keeps a copy of a key prefix in a web page. This module has no imports and is not part of the web UI.
//
// The token is sent only in the header `Authorization`, which `EventSource` cannot do.

/** Milliseconds without a response, and without a message of a watch, after which the next member is tried. An idle watch has a message every 10 s. */
const [RESPONSE_WITHIN, MESSAGE_WITHIN] = [8000, 15000];
const BODY_WITHIN = 25000;
/** Errors that a retry cannot resolve, if they end a stream. */
const STATUS_OF = { unauthenticated: 401, permission_denied: 403 };

/**
 * @typedef {object} Options
 * @property {string | (() => string | Promise<string>)} [token] A function is called for each request, so it can renew the token. Its failures are retried.
 * @property {string[]} [endpoints] The client URLs of the members. Default: the member that served this module.
 * @property {AbortSignal} [signal] Ends the iteration without an error.
 * @property {(error: Error) => void} [onRetry] Called before each retry. The copy may be stale until a member responds.
 */

/**
 * Yields all keys with a prefix, at the start and after changes. Each Map is new and is the state at one revision. A value that is not UTF-8 is a Uint8Array.
 * Resumes on another member after a failure. Throws an Error with `status` and `code` if a retry cannot help, such as 401 or 403.
 * @param {string} prefix
 * @param {Options} [options]
 * @returns {AsyncGenerator<Map<string, string | Uint8Array>>}
 */
export async function* follow(prefix, { token, endpoints = [new URL('..', import.meta.url).href], signal, onRetry = warn } = {}) {
  if (typeof prefix !== 'string' || !Array.isArray(endpoints) || !endpoints.length) throw new TypeError('follow needs a prefix, and `endpoints` must be an array of URLs');
  const members = endpoints.map(url => new URL(url.replace(/\/*$/, '/'), globalThis.location?.href));
  const range = `prefix=${encodeURIComponent(prefix)}`;
  let [keys, revision] = [new Map(), 0];
  let [member, failures, isRenewed] = [0, 0, false];
  let cluster;
  while (!signal?.aborted) {
    const connection = connect(members[member % members.length], token, signal, revision ? cluster : undefined);
    try {
      if (!revision) {
        [keys, revision] = await list(connection, range);
        cluster = connection.cluster();
        yield new Map(keys);
      }
      for await (const messages of connection.lines(`v1/watch?${range}&from_revision=${revision + 1}`)) {
        const error = messages.find(message => message.type === 'error');
        const received = messages.filter(message => message !== error);
        const events = received.flatMap(message => message.events ?? []);
        for (const { type, kv } of events) {
          if (type === 'put') keys.set(keyOf(kv), valueOf(kv));
          else keys.delete(keyOf(kv));
        }
        revision = received.at(-1)?.revision ?? revision;
        if (received.length) [failures, isRenewed] = [0, false];
        if (events.length) yield new Map(keys);
        if (error) throw failure(STATUS_OF[error.code] ?? 503, error);
      }
    } catch (error) {
      if (signal?.aborted) return;
      if (['compacted', 'future_revision', 'quota_exceeded'].includes(error.code)) revision = 0;
      else if (error.status === 401 && typeof token === 'function' && !isRenewed) isRenewed = true;
      else if (isFinal(error)) throw error;
      else {
        onRetry(error);
        member++;
      }
    } finally {
      connection.close();
    }
    // The random part spreads the pages that a failure has disconnected.
    await pause(Math.min(100 * 2 ** failures++, 3000) * (0.5 + Math.random()), signal);
  }
}

const warn = error => console.warn(`metcd: ${error.message}`);
const failure = (status, { code, detail }) => Object.assign(new Error(detail ?? `status ${status}`), { status, code });
const foreign = (member, status) => failure(status, { code: 'unreachable', detail: `the response ${status} of ${member} is not from metcd` });
const bytesOf = base64 => Uint8Array.from(atob(base64), char => char.charCodeAt(0));
const keyOf = kv => kv.key ?? new TextDecoder().decode(bytesOf(kv.key_base64));
const valueOf = kv => kv.value ?? bytesOf(kv.value_base64);

function isFinal({ status, code }) {
  if (code === 'unreachable') return false;
  return status === undefined || code === 'missing_header' || (status >= 400 && status < 500 && status !== 408 && status !== 429);
}

/** Resolves after a time, or at the signal. */
function pause(ms, signal) {
  return new Promise(resolve => {
    const end = () => {
      clearTimeout(timer);
      signal?.removeEventListener('abort', end);
      resolve(undefined);
    };
    const timer = setTimeout(end, signal?.aborted ? 0 : ms);
    signal?.addEventListener('abort', end);
  });
}

/** Returns the keys of a range and their revision. */
async function list(connection, range) {
  const keys = new Map();
  for (let after = ''; ; ) {
    const page = await connection.json(`v1/kv?${range}${after}`);
    for (const kv of page.kvs) keys.set(keyOf(kv), valueOf(kv));
    if (!page.more) return /** @type {[Map<string, any>, number]} */ ([keys, page.revision]);
    after = `&after=${page.next}`;
  }
}

/**
 * Returns functions that send requests to one member. Their errors have a `status`, which is 0 without a response.
 * `resumed` is the cluster of the copy that the requests continue.
 */
function connect(member, token, signal, resumed) {
  let cluster = resumed;
  const controller = new AbortController();
  const close = () => {
    controller.abort();
    signal?.removeEventListener('abort', close);
  };
  signal?.addEventListener('abort', close);

  async function within(ms, promise) {
    const timer = setTimeout(close, ms);
    try {
      return await promise;
    } catch {
      // A page cannot distinguish a network failure from a rejected origin.
      throw failure(0, { code: 'unreachable', detail: `${member} is unreachable, its certificate is not trusted, or http.allowed_origins lacks the origin of this page` });
    } finally {
      clearTimeout(timer);
    }
  }

  async function fetchToken() {
    const late = pause(BODY_WITHIN, controller.signal).then(() => Promise.reject(new Error('no result')));
    try {
      const secret = await Promise.race([late, (async () => token())()]);
      // A backend can return an error page.
      if (secret && !/^[!-~]*$/.test(secret.trim())) throw new Error('its result is no token');
      return secret;
    } catch (error) {
      throw failure(0, { code: 'unreachable', detail: `the token function failed: ${error}` });
    }
  }

  async function request(path, accept) {
    const secret = typeof token === 'function' ? await fetchToken() : token;
    const headers = new Headers({ Accept: accept, ...(secret && { Authorization: `Bearer ${secret.trim()}` }) });
    const response = await within(RESPONSE_WITHIN, fetch(new URL(path, member), { headers, signal: controller.signal, cache: 'no-store' }));
    if (!response.ok) {
      const problem = await within(RESPONSE_WITHIN, response.json()).catch(() => undefined);
      // The errors of some gateways have a `code` too.
      if (typeof problem?.code !== 'string' || problem.detail === undefined) throw foreign(member, response.status);
      throw failure(response.status, problem);
    }
    // A gateway can send its login page with the status 200.
    const isFromMetcd = response.headers.has('Metcd-Member') || response.headers.has('Metcd-Revision');
    if (!isFromMetcd || !response.headers.get('Content-Type')?.startsWith(accept)) throw foreign(member, response.status);
    const responding = response.headers.get('Metcd-Cluster');
    if (!responding) {
      const detail = `the response of ${member} has no header Metcd-Cluster, so a replaced cluster would not be detected: let the proxy pass the headers Metcd-* on, or upgrade the member`;
      throw failure(response.status, { code: 'missing_header', detail });
    }
    cluster ??= responding;
    // The revisions of one cluster mean nothing in another.
    if (responding !== cluster) throw failure(410, { code: 'compacted', detail: `${member} belongs to another cluster` });
    return response;
  }

  /** Yields the messages of a stream in batches. */
  async function* lines(path) {
    const reader = (await request(path, 'application/x-ndjson')).body.pipeThrough(new TextDecoderStream()).getReader();
    for (let rest = ''; ; ) {
      const { done, value } = await within(MESSAGE_WITHIN, reader.read());
      if (done) throw failure(0, { code: 'unreachable', detail: `${member} closed the watch` });
      const complete = (rest + value).split('\n');
      rest = complete.pop();
      yield complete.filter(Boolean).map(line => JSON.parse(line));
    }
  }

  return { close, lines, cluster: () => cluster, json: async path => within(BODY_WITHIN, (await request(path, 'application/json')).json()) };
}
