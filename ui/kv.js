// Helpers that read and display keys, shared by the views.

import { get, readLocal } from './api.js';
import { decode, hexdump, moment, readable, shortened, urlOf, valueOf, visibleText } from './bytes.js';
import { h, link } from './dom.js';
import { now, on } from './live.js';

/** Set by `http.ui` to prevent accidental writes. Only the server enforces permissions. */
export const readOnly = document.documentElement.dataset.mode === 'read-only';

/**
 * Reads a key, optionally at a revision. Returns undefined if the key does not exist.
 * The oldest retained version can predate the compacted revision. That version is read at the compacted revision.
 */
export async function readKey(path, revision) {
  try {
    return await get(urlOf(path) + (revision ? `?revision=${revision}` : ''));
  } catch (problem) {
    if (problem.code === 'not_found') return undefined;
    const kept = problem.code === 'compacted' && await readKey(path, problem.body.compacted_revision);
    if (kept && kept.mod_revision <= revision) return kept;
    throw problem;
  }
}

/** A list downloads only values up to this size. */
const MAX_LISTED_BYTES = 64 << 10;

/**
 * Returns the length of a value, and its bytes unless it exceeds `most`.
 * @param {string} path
 * @param {string} query Needs `min_revision`, because the responding member can lag behind a load balancer.
 * @returns {Promise<{length: number, bytes?: Uint8Array}>}
 */
export async function readValue(path, query, most = MAX_LISTED_BYTES) {
  const url = `${urlOf(path)}?raw=true&${query}`;
  const length = Number((await readLocal('HEAD', url)).headers.get('Content-Length'));
  if (length > most) return { length };
  const bytes = new Uint8Array(await (await readLocal('GET', url)).arrayBuffer());
  return { length: bytes.length, bytes };
}

/** Renders the breadcrumbs of a key or folder. */
export function crumbs(path) {
  const parts = path.split(/(?<=\/)/);
  const last = parts.length - 1;
  const folders = parts.slice(0, last).map((part, at) => link(readable(part), `#/folder/${parts.slice(0, at + 1).join('')}`));
  return h('h1', { class: 'key crumbs', tabindex: '-1' }, link('all', '#/keys', { class: 'home' }), folders, h('span', {}, readable(parts[last])));
}

/** Returns a value as text for a diff. Binary values become a hex dump. */
export function comparable(kv) {
  if (!kv) return undefined;
  return kv.value ?? comparableBytes(valueOf(kv).bytes);
}

const MAX_DUMP_BYTES = 65536;

/** @param {Uint8Array} bytes */
export function comparableBytes(bytes) {
  const text = decode(bytes);
  if (text !== undefined) return text;
  const dump = hexdump(bytes, MAX_DUMP_BYTES);
  if (bytes.length <= MAX_DUMP_BYTES) return dump;
  // Without a checksum (FNV-1a), values that differ only after the end of the dump would look equal.
  const checksum = bytes.subarray(MAX_DUMP_BYTES).reduce((hash, byte) => Math.imul(hash ^ byte, 0x01000193) >>> 0, 0x811c9dc5);
  return `${dump}, checksum ${checksum.toString(16)}`;
}

/** Renders the revision of a change, with its time and user if recorded. */
export function when(change) {
  return h('span', {}, change.time && [h('time', { datetime: change.time }, moment(change.time)), ' · '],
    link(`revision ${change.revision}`, `#/revision/${change.revision}`), change.user && ` · by ${change.user}`);
}

setInterval(() => document.querySelectorAll('time').forEach(node => (node.textContent = moment(node.dateTime))), 5000);

const isCompacted = () => now.status?.compacted_revision > 1;

/** Renders a note that is visible if the history was compacted. The status can arrive after the history. */
export const compactionNote = () => h('p', { class: 'quiet small', 'data-compacted': true, hidden: !isCompacted() },
  'Older versions were compacted. Increase ', h('code', {}, 'history.retain'), ' to retain versions longer.');

on('state', () => document.querySelectorAll('[data-compacted]').forEach(note => note.toggleAttribute('hidden', !isCompacted())));

/** Returns a one-line preview of a value. */
export function preview(kv) {
  const { text, bytes } = valueOf(kv);
  return previewText(text ?? hexdump(bytes, 16).slice(10));
}

export const previewText = text => visibleText(shortened(text.replace(/\s+/g, ' '), 120));
