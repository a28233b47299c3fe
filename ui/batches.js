// Reads and writes the keys of a prefix in requests that fit the limits of the server.

import { call, unchanged, write } from './api.js';
import { bytesOf, field, urlOf } from './bytes.js';

/** Keys per page and transaction, below the default of `limits.max_txn_ops` with etcd's command line. */
const BATCH_KEYS = 100;
/** Bytes of values per transaction, below the default of `limits.max_request_bytes` even if JSON escapes every byte. */
const BATCH_BYTES = 1 << 20;

/**
 * @typedef {object} Change
 * @property {string} key
 * @property {number} revision The `mod_revision` that the key must have, or 0 if it must not exist.
 * @property {Uint8Array} [value] Absent for a deletion.
 *
 * @typedef {'written' | 'conflict' | 'too large'} Result
 */

/**
 * Yields the KV objects of a list in pages. Unlike `get`, it never falls back to a stale read, which could list deleted keys.
 * @param {string} query
 * @returns {AsyncGenerator<any[]>}
 */
export async function* pages(query) {
  let after = '';
  do {
    const page = await call('GET', `v1/kv?${query}&limit=${BATCH_KEYS}${after}`);
    yield page.kvs;
    after = page.more ? `&after=${page.next}` : '';
  } while (after);
}

/**
 * Applies changes and reports each result. After an error, the changes without a result may have been applied.
 * The limits of the server are unknown, so a rejected transaction is split in half.
 * @param {Change[]} changes
 * @param {(key: string, result: Result) => void} report
 */
export async function writeAll(changes, report) {
  if (changes.length <= 1) {
    for (const change of changes) report(change.key, await writeOne(change));
  } else if (await tryTransaction(changes)) {
    for (const { key } of changes) report(key, 'written');
  } else {
    const half = Math.floor(changes.length / 2);
    await writeAll(changes.slice(0, half), report);
    await writeAll(changes.slice(half), report);
  }
}

/**
 * Returns false if the transaction must be split.
 * @param {Change[]} changes
 */
async function tryTransaction(changes) {
  if (changes.reduce((sum, { value }) => sum + (value?.length ?? 0), 0) > BATCH_BYTES) return false;
  try {
    return await transact(changes);
  } catch (problem) {
    // `limits.max_txn_ops` has no code of its own. Any other cause is reported for a single key.
    if (problem.status === 413 || problem.code === 'invalid_request') return false;
    throw problem;
  }
}

/**
 * Returns whether the transaction succeeded.
 * @param {Change[]} changes
 * @returns {Promise<boolean>}
 */
async function transact(changes) {
  const compare = [];
  const operations = [];
  for (const { key, revision, value } of changes) {
    const named = field('key', bytesOf(key));
    compare.push({ ...named, target: 'mod_revision', op: '=', value: revision });
    operations.push(value ? { put: { ...named, ...field('value', value) } } : { delete: named });
  }
  // oxlint-disable-next-line no-thenable -- The API defines this name.
  const { result } = await write('POST', 'v1/txn', { body: JSON.stringify({ compare, then: operations }) });
  return result.succeeded;
}

/**
 * Sends a value without JSON, whose escapes could exceed the size limit of a request.
 * @param {Change} change
 * @returns {Promise<Result>}
 */
async function writeOne(change) {
  const { key, revision, value } = change;
  try {
    // A browser would resolve the URLs of the keys `.` and `..` to other routes.
    if (!value || key === '.' || key === '..') return await transact([change]) ? 'written' : 'conflict';
    await write('PUT', urlOf(key), { headers: unchanged(revision && { mod_revision: revision }), body: value });
    return 'written';
  } catch (problem) {
    if (problem.status === 412) return 'conflict';
    if (problem.status === 413 && value) return 'too large';
    throw problem;
  }
}
