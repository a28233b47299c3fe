// Puts and gets a key, increments a counter, acquires a lock, then lists and watches a prefix. See docs/clients.md.

import { setTimeout as sleep } from 'node:timers/promises';

const endpoints = process.argv.slice(2);
const retryable = new Set([408, 429, 500, 502, 503, 504]);
const ifAbsent = { 'If-None-Match': '*' };

const keyPath = key => `/v1/kv/${encodeURIComponent(key)}`;
const httpError = (status, text) => Object.assign(new Error(`${status} ${text}`), { fatal: !retryable.has(status) });

async function send(attempt, path, options) {
  const response = await fetch(endpoints[attempt % endpoints.length] + path, { ...options, signal: AbortSignal.timeout(30_000) });
  if (!response.headers.has('Metcd-Member')) throw new Error(`${response.status} is not from metcd`);
  return response;
}

/** Retries temporary failures. Throws for errors other than 404, 409 and 412. */
async function request(method, path, body, condition) {
  const headers = { 'Idempotency-Key': crypto.randomUUID(), ...condition };
  for (let attempt = 0; ; attempt++) {
    try {
      const response = await send(attempt, path, { method, headers, body });
      const { ok, status } = response;
      const text = await response.text();
      if (!ok && ![404, 409, 412].includes(status)) throw httpError(status, text);
      return { ok, headers: response.headers, text };
    } catch (error) {
      if (error.fatal || attempt === 9) throw error;
    }
    await sleep(200 * (attempt + 1));
  }
}

/** Compare-and-swap: repeats the update until no other writer interferes. */
async function increment(key) {
  while (true) {
    const { ok, headers, text } = await request('GET', keyPath(key));
    const value = ok ? Number(text) + 1 : 1;
    const condition = ok ? { 'If-Match': headers.get('ETag') } : ifAbsent;
    if ((await request('PUT', keyPath(key), String(value), condition)).ok) return value;
  }
}

/** Holds a lock for at most 60 s and calls `work` with the fencing token. */
async function lock(name, work) {
  const path = `/v1/locks/${encodeURIComponent(name)}`;
  const waiter = { 'Idempotency-Key': crypto.randomUUID() };
  let held;
  while (!held?.ok) held = await request('POST', `${path}?ttl=60s&wait=5s&keep_place=true&raw=true`, '', waiter);
  const token = Number(held.text);
  try {
    return await work(token);
  } finally {
    await request('DELETE', `${path}?fencing_token=${token}`);
  }
}

/** Prints the keys of all pages and returns the revision of the list. */
async function list(prefix) {
  let after = '';
  while (true) {
    const { text } = await request('GET', `/v1/kv?prefix=${encodeURIComponent(prefix)}&limit=100${after}`);
    const page = JSON.parse(text);
    for (const kv of page.kvs) console.log('list', kv.key);
    if (!page.more) return page.revision;
    after = `&after=${page.next}`;
  }
}

/** Yields the events after a revision. Returns if they were compacted. */
async function* watch(prefix, revision) {
  for (let attempt = 0; ; attempt++) {
    try {
      const path = `/v1/watch?prefix=${encodeURIComponent(prefix)}&from_revision=${revision + 1}`;
      const response = await send(attempt, path, { headers: { Accept: 'application/x-ndjson' } });
      if (response.status === 410) return;
      if (!response.ok) throw httpError(response.status, await response.text());
      let partial = '';
      for await (const chunk of response.body.pipeThrough(new TextDecoderStream())) {
        const lines = (partial + chunk).split('\n');
        partial = lines.pop();
        for (const line of lines) {
          const message = JSON.parse(line);
          if (message.type === 'error') throw new Error(message.code);
          yield* message.events ?? [];
          revision = message.revision;
        }
      }
    } catch (error) {
      if (error.fatal) throw error;
      console.error('resuming the watch:', error.message);
    }
    await sleep(500);
  }
}

await request('PUT', keyPath('my app/greeting'), 'hello');
console.log('get', (await request('GET', keyPath('my app/greeting'))).text);
console.log(`counter ${await increment('counter')}`);
await lock('job-lock', token => console.log(`lock ${token}`));
while (true) {
  for await (const event of watch('my app/', await list('my app/'))) console.log(event.type, event.kv.key);
}
