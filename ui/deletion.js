// The deletion of a key or a folder, and its Undo.
//
// Undo follows the rules of `metcd restore`: it skips keys that had a lease, overwrites no concurrent write, checks the space before its
// first write, names the keys that it skips, and can be repeated after an error.

import { get, unchanged, write } from './api.js';
import { pages, writeAll } from './batches.js';
import { bytesOf, keyOf, number, plural, readable, sameBytes, urlOf, valueOf } from './bytes.js';
import { ask, button, download, h, link, notify, report } from './dom.js';
import { readKey } from './kv.js';
import { checkSpace, restoreError } from './space.js';
import { folderDelimiter, isFolder } from './tree.js';
import { writeButton } from './writable.js';

/** Keys that a report names for each reason. */
const MAX_NAMED = 10;
/** Folders and keys that are read for the confirmation of a prefix. */
const MAX_LISTED = 1000;
/** Characters of values that Undo keeps in memory. */
const MAX_COPY_LENGTH = 64 << 20;

/**
 * @typedef {'deleted' | 'restored' | 'leased' | 'conflict' | 'too large'} KeyState
 *
 * @typedef {object} Deletion
 * @property {string} prefix The folder, or the key.
 * @property {boolean} [isKey]
 * @property {number} revision A revision with the deleted values.
 * @property {Map<string, KeyState>} keys The keys that were deleted, or may have been.
 * @property {any[][]} [copy] All pages of the folder at `revision`.
 */

/** @type {[KeyState, string][]} */
const SKIP_REASONS = [
  ['leased', 'had a lease or a TTL. The owner of a lock or registration must create it again. Restore other keys from their history'],
  ['conflict', 'got a newer value from another client'],
  ['too large', 'exceeded the size limit. Raise limits.max_value_bytes or the limit of your proxy, and retry'],
];

let running = 0;
/** Whether a deletion or an Undo is in progress. Closing the page would stop it without a report. */
export const isDeleting = () => running > 0;

/** @param {Promise<void>} work */
function keepPageOpen(work) {
  running++;
  return work.finally(() => running--);
}

/**
 * Deletes a key, unless it has changed since it was displayed.
 * @param {string} key
 * @param {{mod_revision: number, lease?: string}} kv The displayed version.
 */
export async function deleteKey(key, kv) {
  const body = [h('p', { class: 'key' }, readable(key)), kv.lease && h('p', {}, 'Undo does not restore a key with a lease or a TTL. Its history can.')];
  if (!await ask({ title: 'Delete this key?', body, yes: 'Delete', danger: true })) return;
  /** @type {Deletion} */
  const deletion = { prefix: key, isKey: true, revision: kv.mod_revision, keys: new Map([[key, 'deleted']]), copy: [[kv]] };
  const action = writeButton('Undo', () => keepPageOpen(undo(deletion)));
  try {
    const { revision } = await write('DELETE', urlOf(key), { headers: unchanged(kv) });
    notify(`Deleted ${readable(key)} at revision ${revision}.`, action);
  } catch (problem) {
    if (problem.unknown) notify(`The key may have been deleted: ${problem.message}`, action);
    else notify(problem.status === 412 ? 'Not deleted: the key was modified concurrently. Review the new value and retry.' : `Not deleted: ${problem.message}`);
  }
}

/**
 * Deletes the keys that were counted for the confirmation. Keys that were modified since then are kept.
 * @param {string} prefix
 */
export async function deleteFolder(prefix) {
  let counted;
  let selection;
  try {
    counted = await get(`v1/kv?prefix=${prefix}&count_only=true`);
    selection = await describeSelection(prefix, counted);
  } catch (problem) {
    notify(`Not deleted: ${problem.message}`);
    return;
  }
  const { count, revision } = counted;
  if (count === 0) return notify(`Nothing to delete: ${readable(prefix)} has no keys.`);
  const body = [selection,
    h('p', {}, 'Keys that are modified in the meantime are kept. Undo does not restore keys with a lease or a TTL, such as locks and registrations.')];
  if (await ask({ title: `Delete ${plural(count, 'key')}?`, body, yes: 'Delete', typed: readable(prefix), danger: true })) {
    await keepPageOpen(deleteKeys({ prefix, revision, keys: new Map() }, count));
  }
}

/**
 * Describes the keys of a prefix. A prefix that is no folder also selects its neighbors, such as `app2/` for `app`.
 * @param {string} prefix
 * @param {{count: number, revision: number}} counted
 */
async function describeSelection(prefix, { count, revision }) {
  const name = h('strong', { class: 'key' }, readable(prefix));
  if (isFolder(prefix)) return h('p', {}, `${plural(count, 'key')} under `, name, '.');
  const { folders = [], kvs, more } = await get(`v1/kv?prefix=${prefix}&delimiter=${folderDelimiter()}&keys_only=true&revision=${revision}&limit=${MAX_LISTED}`);
  const item = kind => entry => h('li', {}, `the ${kind} `, h('span', { class: 'key' }, readable(keyOf(entry))));
  return [
    h('p', { class: 'notice' }, name, ' is not a folder. This deletes each key whose name starts with that text:'),
    h('ul', {}, folders.map(item('folder')), kvs.slice(0, MAX_NAMED).map(item('key')),
      kvs.length > MAX_NAMED && h('li', {}, plural(kvs.length - MAX_NAMED, 'more key')),
      more && h('li', { class: 'error' }, `further folders and keys after the first ${number(MAX_LISTED)}`)),
  ];
}

/**
 * @param {Deletion} deletion
 * @param {number} count
 */
async function deleteKeys(deletion, count) {
  const { prefix, revision, keys } = deletion;
  const modified = [];
  let unconfirmed = new Set();
  let failure;
  try {
    for await (const kvs of pages(`prefix=${prefix}&revision=${revision}&keys_only=true`)) {
      notify(`Deleting: ${plural(count - keys.size, 'key')} remaining…`);
      const changes = kvs.map(kv => ({ key: keyOf(kv), revision: kv.mod_revision }));
      unconfirmed = new Set(changes.map(({ key }) => key));
      await writeAll(changes, (key, result) => {
        unconfirmed.delete(key);
        if (result === 'written') keys.set(key, 'deleted');
        else modified.push(key);
      });
    }
  } catch (problem) {
    failure = problem;
  }
  const progress = `${number(keys.size)} of ${plural(count, 'key')}`;
  // Undo must also cover a deletion whose response was lost.
  if (failure?.unknown) {
    for (const key of unconfirmed) keys.set(key, 'deleted');
  }
  const actions = keys.size > 0 ? [writeButton('Undo', () => keepPageOpen(undo(deletion)))] : [];
  if (!failure && modified.length === 0) {
    notify(`Deleted ${progress}. ${sourceOf(deletion)}`, ...actions);
    return;
  }
  const title = failure ? `The deletion of ${readable(prefix)} failed after` : `Partly deleted ${readable(prefix)}:`;
  report(`${title} ${progress}.`, [
    failure && errorNote(failure, failure.message),
    skippedKeys(modified, 'changed in the meantime'),
    // The error of a full member advises a compaction.
    keys.size > 0 && h('p', {}, `${sourceOf(deletion)} If you may need Undo, do not compact the history.`),
  ], ...actions);
}

/** @param {Deletion} deletion */
async function undo(deletion) {
  let failure;
  try {
    notify('Preparing the restore…');
    await checkSpace(await plan(deletion));
    await restoreKeys(deletion);
  } catch (problem) {
    failure = problem;
  }
  const restored = keysIn(deletion, 'restored').length;
  const progress = `${number(restored)} of ${plural(deletion.keys.size, 'key')}`;
  if (restored === deletion.keys.size) {
    notify(restored > 0 ? `Restored ${progress}.` : 'Nothing to restore: no key was deleted.');
    return;
  }
  const folder = readable(deletion.prefix);
  const title = failure ? `The restore of ${folder} failed after` : `${restored > 0 ? 'Partly' : 'Not'} restored ${folder}:`;
  const canRetry = failure ? failure.code !== 'compacted' : keysIn(deletion, 'too large').length > 0;
  const actions = canRetry ? [writeButton('Undo again', () => keepPageOpen(undo(deletion)))] : [];
  report(`${title} ${progress}.`, [
    failure && [errorNote(failure, restoreError(failure)), h('p', {}, sourceOf(deletion))],
    SKIP_REASONS.map(([state, reason]) => skippedKeys(keysIn(deletion, state), reason)),
    canRetry && !deletion.isKey && commandNote(deletion),
  ], ...actions);
}

/**
 * Yields the old keys with their values. The first call copies them if they fit, so that a later compaction cannot stop the restore.
 * @param {Deletion} deletion
 */
async function* oldPages(deletion) {
  if (deletion.copy) {
    yield* deletion.copy;
    return;
  }
  const copy = [];
  let length = 0;
  for await (const kvs of pages(`prefix=${deletion.prefix}&revision=${deletion.revision}`)) {
    for (const kv of kvs) length += (kv.value ?? kv.value_base64).length;
    if (length <= MAX_COPY_LENGTH) copy.push(kvs);
    yield kvs;
  }
  if (length <= MAX_COPY_LENGTH) deletion.copy = copy;
}

/**
 * Updates the state of each key. Returns the lengths of the values that must be written.
 * @param {Deletion} deletion
 */
async function plan(deletion) {
  const { prefix, isKey, keys } = deletion;
  const range = isKey ? `start=${prefix}&end=${prefix}%00` : `prefix=${prefix}`;
  const currentRevisions = new Map();
  for await (const kvs of pages(`${range}&keys_only=true`)) {
    for (const kv of kvs) currentRevisions.set(keyOf(kv), kv.mod_revision);
  }
  const lengths = new Map();
  for await (const kvs of oldPages(deletion)) {
    notify('Preparing the restore…');
    for (const old of kvs) {
      const key = keyOf(old);
      // A retry must not revert what other clients did to the keys of an earlier attempt.
      if (keys.get(key) !== 'deleted' && keys.get(key) !== 'too large') continue;
      if (currentRevisions.get(key) === old.mod_revision) {
        // The deletion failed before this key.
        keys.delete(key);
      } else if (old.lease) {
        // The owner may have exited or lost its lock. Without the lease, the key would never expire.
        keys.set(key, 'leased');
      } else if (currentRevisions.has(key)) {
        keys.set(key, await isRestored(old, currentRevisions.get(key)) ? 'restored' : 'conflict');
      } else {
        keys.set(key, 'deleted');
        lengths.set(key, valueOf(old).bytes.length);
      }
    }
  }
  return lengths;
}

/**
 * Returns whether a key has its old value again, for example from a write whose response was lost.
 * @param {object} old
 * @param {number} currentRevision
 */
async function isRestored(old, currentRevision) {
  const current = await readKey(keyOf(old), currentRevision);
  return current !== undefined && !current.lease && sameBytes(valueOf(current).bytes, valueOf(old).bytes);
}

/** @param {Deletion} deletion */
async function restoreKeys(deletion) {
  const { keys } = deletion;
  let remaining = keysIn(deletion, 'deleted').length;
  for await (const kvs of oldPages(deletion)) {
    notify(`Restoring: ${plural(remaining, 'key')} remaining…`);
    const missing = kvs.filter(kv => keys.get(keyOf(kv)) === 'deleted');
    const changes = missing.map(kv => ({ key: keyOf(kv), revision: 0, value: valueOf(kv).bytes }));
    await writeAll(changes, (key, result) => keys.set(key, result === 'written' ? 'restored' : result));
    remaining -= changes.length;
  }
}

/**
 * @param {Deletion} deletion
 * @param {KeyState} state
 */
function keysIn({ keys }, state) {
  return [...keys.keys()].filter(key => keys.get(key) === state);
}

/**
 * @param {{unknown?: boolean}} problem
 * @param {string} message
 */
function errorNote(problem, message) {
  return [h('p', { class: 'error' }, message), Boolean(problem.unknown) && h('p', {}, 'The last write may have been applied.')];
}

/**
 * @param {string[]} keys
 * @param {string} reason
 */
function skippedKeys(keys, reason) {
  if (keys.length === 0) return undefined;
  const items = keys.slice(0, MAX_NAMED).map(key => h('li', {}, link(readable(key), `#/history/${key}`, { class: 'key' })));
  if (keys.length > MAX_NAMED) {
    const save = () => download(keys.map(key => `${readable(key)}\n`).join(''), 'skipped-keys.txt');
    items.push(h('li', {}, `and ${number(keys.length - MAX_NAMED)} more `, button('Download the list', save)));
  }
  return [h('p', {}, `Skipped ${plural(keys.length, 'key')} that ${reason}:`), h('ul', { class: 'plain' }, items)];
}

/** @param {Deletion} deletion */
function sourceOf({ prefix, isKey, revision }) {
  return `The ${isKey ? 'key' : 'keys of'} ${readable(prefix)} existed at revision ${revision}.`;
}

/** @param {Deletion} deletion */
function commandNote({ prefix, revision }) {
  const endpoint = shellWord(new TextEncoder().encode(new URL('.', document.baseURI).href.slice(0, -1)));
  const bytes = bytesOf(prefix);
  // The command line rejects a prefix that ends in a letter or a digit without this flag.
  const neighbors = /[\p{Alphabetic}\p{N}]$/u.test(new TextDecoder().decode(bytes)) ? ' --include-neighbors' : '';
  const command = `metcd --endpoints ${endpoint} restore --prefix=${shellWord(bytes)}${neighbors} --revision ${revision} --dry-run`;
  return [
    h('p', {}, 'A reload removes this Undo. This command previews a restore, which also reverts later changes of the keys:'),
    h('pre', { class: 'value' }, command),
    h('p', {}, 'To restore the keys, repeat it without --dry-run. A secured cluster also needs METCD_TOKEN and --cacert.'),
  ];
}

/**
 * Quotes bytes as one argument of a shell.
 * @param {Uint8Array} bytes
 */
function shellWord(bytes) {
  const text = String.fromCharCode(...bytes);
  const escaped = text.replace(/[^\w./:@-]/g, char => `\\x${char.charCodeAt(0).toString(16).padStart(2, '0')}`);
  return escaped === text ? text : `$'${escaped}'`;
}
