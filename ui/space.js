// The space that a restore from the history needs, and the remedy if it does not fit.
//
// The server advises a writer to compact the history. That would delete the values that the restore needs.

import { get, reasonOf, status } from './api.js';
import { bytesOf, pathIn, readable, size } from './bytes.js';

/** Bytes that the server counts for each version, in addition to its key and value. */
const VERSION_BYTES = 64;
const KEEP_HISTORY = 'Do not compact the history, because the restore reads it. Add memory or disk space, or raise the limit ' +
  '(“metcd quota set” for a prefix, a restart of each member for limits.max_store_bytes), and retry. ' +
  'The history expires (history.retain), so first download a snapshot in the view Cluster. “metcd snapshot restore” can read the keys from it.';

/** @typedef {{prefix: string, per_child: boolean, bytes: number, max_bytes: number, largest_child?: object}} Quota */

/**
 * Returns the message for an error of a restore, with a remedy that keeps the history.
 * @param {{message: string, code?: string, body?: {shortage?: {cause: string}}}} problem
 */
export function restoreError(problem) {
  const { code, body } = problem;
  return code === 'quota_exceeded' && body?.shortage ? `${body.shortage.cause}. ${KEEP_HISTORY}` : reasonOf(problem);
}

/**
 * Throws if the values would exceed a quota or fill the store. A limit that the user cannot read is left to the server.
 * @param {Map<string, number>} lengths The length of the value of each key.
 */
export async function checkSpace(lengths) {
  if (lengths.size === 0) return;
  const listed = await get('v1/quotas').catch(() => ({ quotas: [] }));
  /** @type {Quota[]} */
  const quotas = listed.quotas.map(quota => ({ ...quota, prefix: pathIn(quota, 'prefix') }));
  const totals = new Set(quotas.filter(quota => !quota.per_child).map(quota => quota.prefix));
  const shortages = [];
  for (const quota of quotas) {
    const added = growth(lengths, quota);
    // The quota of a child replaces the quota per child.
    for (const prefix of added.keys()) {
      if (prefix !== quota.prefix && totals.has(prefix)) added.delete(prefix);
    }
    if (!await isExceeded(quota, added)) continue;
    const limit = `the quota ${quota.per_child ? 'per child of' : 'of'} “${readable(quota.prefix)}”`;
    // The largest usage and the largest growth give a limit that is enough for each child.
    const needed = [...added.values()].reduce((most, bytes) => Math.max(most, bytes));
    shortages.push(describeShortage(limit, quota, needed));
  }
  const { store } = await status().catch(() => ({}));
  const needed = growth(lengths, { prefix: '', per_child: false }).get('');
  // The server accepts the write that fills the store, and then rejects the writes of all clients.
  if (store?.max_bytes && store.bytes + needed >= store.max_bytes) {
    shortages.push(describeShortage('limits.max_store_bytes', store, needed));
  }
  if (shortages.length > 0) throw new Error(`${shortages.join(' ')} Deleted values still count. ${KEEP_HISTORY}`);
}

/**
 * @param {Quota} quota
 * @param {Map<string, number>} added
 */
async function isExceeded(quota, added) {
  for (const [prefix, needed] of added) {
    if (quota.bytes + needed <= quota.max_bytes) continue;
    // The history has the values that are restored, so the prefix uses at least as much as it needs.
    const used = await usedBytes(quota, prefix) ?? needed;
    if (used + needed > quota.max_bytes) return true;
  }
  return false;
}

/**
 * Returns the added bytes of each prefix that a quota limits.
 * @param {Map<string, number>} lengths
 * @param {Pick<Quota, 'prefix' | 'per_child'>} quota
 * @returns {Map<string, number>}
 */
function growth(lengths, quota) {
  const added = new Map();
  for (const [key, length] of lengths) {
    if (!key.startsWith(quota.prefix)) continue;
    // The name of a child has at least one byte. Keys outside the children share one limit.
    const slash = key.indexOf('/', quota.prefix.length + 1);
    const prefix = quota.per_child && slash >= 0 ? key.slice(0, slash + 1) : quota.prefix;
    added.set(prefix, (added.get(prefix) ?? 0) + bytesOf(key).length + length + VERSION_BYTES);
  }
  return added;
}

/**
 * Returns the usage of a prefix that a quota limits, or undefined if the server does not report it.
 * @param {Quota} quota
 * @param {string} prefix
 * @returns {Promise<number | undefined>}
 */
async function usedBytes(quota, prefix) {
  if (!quota.per_child || prefix === pathIn(quota.largest_child ?? {}, 'prefix')) return quota.bytes;
  if (prefix === quota.prefix) return undefined;
  return get(`v1/usage?prefix=${prefix}&depth=0`).then(usage => usage.live_bytes + usage.history_bytes, () => undefined);
}

/**
 * @param {string} limit
 * @param {{bytes: number, max_bytes: number}} usage
 * @param {number} needed
 */
function describeShortage(limit, usage, needed) {
  // The margin is for the writes of other clients.
  const enough = Math.ceil((usage.bytes + needed) * 1.1 / 1024);
  return `The keys need ${size(needed)}, but ${limit} is ${size(usage.max_bytes)}, of which ${size(usage.bytes)} are used. ` +
    `A limit of ${enough}KiB is enough.`;
}
