// Editor. Saves with compare-and-swap. A conflict shows both edits against their base and preserves the user's text.

import { get, unchanged, write } from './api.js';
import { bytesOf, decode, hexdump, readable, sameBytes, size, typedPath, urlOf, valueOf } from './bytes.js';
import { ask, button, copy, fill, h, link, notify } from './dom.js';
import { merge, showDiff } from './diff.js';
import { comparable, crumbs, pair, readKey } from './kv.js';
import { isJson, formatJson, jsonError } from './syntax.js';

/**
 * Reads the lease of a key, if the key has a lease.
 * @param {{lease?: string}} [kv]
 */
async function readLease(kv) {
  try {
    return kv?.lease && await get(`v1/leases/${kv.lease}`);
  } catch (problem) {
    // The server hides a lease if the user cannot read all attached keys. If the lease has expired instead, the save is rejected.
    if (problem.status === 404) return { owned: false };
    throw problem;
  }
}

/** `#/edit/KEY` edits a key, `#/edit/KEY?from=REVISION` restores a version, and `#/new/PREFIX` creates a key. */
export function edit(path, query, isNew) {
  const from = query.get('from');
  /** The version that the edit is based on, used for the precondition. */
  let base;
  /** Initial content of the editor. */
  let begun;
  /** Binary content that replaces the text area. */
  let file;
  let lineEnd = '\n';
  let saving;
  /** The last write with an unknown outcome: {what, bytes, id}. */
  let unknown;
  let isSaved = false;
  let hasChosenLifetime = false;
  let offeredLease;
  /** Counts the checks for a conflict. A slow check must not replace the result of a later check. */
  const checks = { begun: 0, finished: 0 };

  const name = h('input', { value: decode(bytesOf(path)) ?? '', class: 'mono', autocomplete: 'off', spellcheck: 'false', required: true });
  const area = h('textarea', { rows: '14', class: 'mono', spellcheck: 'false', 'aria-label': 'Value', oninput: compareSoon });
  const upload = h('input', { type: 'file', class: 'hidden', tabindex: '-1', 'aria-label': 'File to upload', onchange: choose });
  const lifetime = h('select', { 'aria-label': 'Expires', onchange: () => { seconds.hidden = lifetime.value !== 'ttl'; compare(); } });
  const seconds = h('input', { type: 'number', min: '1', value: '60', 'aria-label': 'Seconds', hidden: true });
  const notice = h('div');
  const difference = h('div');
  const warning = h('p', { class: 'error small' });
  const state = h('p', { class: 'small', role: 'status' });
  const save = h('button', { class: 'primary' }, 'Save');
  // The form is inert until it has loaded. An earlier save would lack the value or the lease.
  const form = h('form', { onsubmit: submit, inert: true },
    isNew && h('label', {}, 'Key', name),
    notice, from ? difference : area, warning,
    h('div', { class: 'actions' }, save, link('Cancel', path && !isNew ? `#/value/${path}` : '#/keys', { class: 'button' }),
      button('Format JSON', format),
      button('Upload file…', () => upload.click()), upload,
      h('label', { class: 'inline', oninput: () => (hasChosenLifetime = true) }, 'Expires ', lifetime, seconds)),
    state, from ? area : difference);

  const text = () => (lineEnd === '\n' ? area.value : area.value.replaceAll('\n', lineEnd));
  const content = () => (file ? hexdump(file, 65536) : text());
  const key = () => (isNew ? typedPath(name.value) : path);

  /** A textarea normalizes line endings. Text that it would alter is treated as a file. */
  function setText(value) {
    file = undefined;
    area.hidden = false;
    area.value = value;
    lineEnd = value.includes('\r\n') ? '\r\n' : '\n';
    if (text() !== value) setFile(new TextEncoder().encode(value), 'This value has mixed line endings, which the editor cannot preserve');
  }

  function setFile(bytes, why) {
    file = bytes;
    area.hidden = true;
    state.textContent = `${why}: ${size(bytes.length)}. “Upload file…” replaces it.`;
  }

  /** @param {{text?: string, bytes?: Uint8Array}} value */
  const setValue = ({ text, bytes }) => (text === undefined ? setFile(bytes, 'This value is binary') : setText(text));

  async function begin() {
    try {
      base = isNew ? undefined : await readKey(path);
      const old = from ? await readKey(path, from) : base;
      if (from && !old) throw new Error(`The key did not exist at revision ${from}.`);
      offerLifetimes(await readLease(base));
      if (old) setValue(valueOf(old));
      begun = bytes();
      compare();
      form.inert = false;
      (isNew ? name : from ? save : area).focus();
    } catch (problem) {
      form.replaceWith(h('p', { class: 'error' }, problem.message));
    }
  }

  /** Preselects the current lease or TTL, because a put without one detaches the key from its lease. */
  function offerLifetimes(lease) {
    const selected = lifetime.value;
    offeredLease = base?.lease;
    const shared = lease && !lease.owned;
    fill(lifetime, shared && h('option', { value: 'lease' }, `with lease ${offeredLease}`),
      h('option', { value: '' }, 'never'), h('option', { value: 'ttl', selected: Boolean(lease?.owned) }, 'in seconds:'));
    // A conflict keeps the user's selection.
    if (hasChosenLifetime && selected !== 'lease') lifetime.value = selected;
    else if (lease?.owned) seconds.value = Math.ceil(lease.ttl);
    seconds.hidden = lifetime.value !== 'ttl';
  }

  const bytes = () => file ?? new TextEncoder().encode(text());
  const isChanged = () => !base || !sameBytes(bytes(), valueOf(base).bytes);

  let timer;
  function compareSoon() {
    clearTimeout(timer);
    timer = setTimeout(compare, 150);
  }

  /** Returns the syntax error of an edit that replaces JSON. A bare number or word counts as plain text. */
  function brokenJson() {
    const stored = base?.value ?? '';
    if (!/^\s*[{["]/.test(stored) || jsonError(stored)) return undefined;
    const edited = decode(bytes());
    return edited === undefined ? 'The value is binary' : jsonError(edited);
  }

  function format() {
    if (!isJson(area.value)) return fill(warning, `Not formatted: ${jsonError(area.value) ?? 'the value is no JSON object or array'}`);
    setText(formatJson(area.value));
    compare();
  }

  function compare() {
    const error = brokenJson();
    fill(warning, error && `Invalid JSON: ${error}`);
    save.textContent = base ? `Save over revision ${base.mod_revision}` : 'Save as a new key';
    fill(difference, h('h2', {}, 'Unsaved changes'), isChanged()
      ? showDiff(...pair(comparable(base), content()))
      : h('p', { class: 'quiet' }, from ? 'This version equals the current value.' : 'No changes.'));
  }

  async function submit(event) {
    event.preventDefault();
    if (form.inert || saving || !key()) return;
    const error = brokenJson();
    const body = error && h('div', {}, h('p', {}, 'The current value is valid JSON. Programs that read this key may fail.'), h('p', { class: 'error' }, error));
    if (error && !await ask({ title: 'Save invalid JSON?', body, yes: 'Save anyway', no: 'Keep editing', danger: true })) return;
    saving = new AbortController();
    save.disabled = true;
    const ends = { ttl: `?ttl=${seconds.value}s`, lease: `?lease=${offeredLease}` }[lifetime.value] ?? '';
    const giveUp = button('Stop retrying', () => saving.abort(), { class: 'quiet' });
    const cause = h('span');
    const waiting = problem => {
      cause.textContent = `${problem.message} Retrying… `;
      // Inserting the button again would cancel a click.
      if (!giveUp.isConnected) fill(state, cause, giveUp);
    };
    try {
      const headers = unchanged(base);
      const what = JSON.stringify([key(), ends, headers]);
      const id = unknown?.what === what && sameBytes(unknown.bytes, bytes()) ? unknown.id : undefined;
      unknown = { what, bytes: bytes() };
      const { revision } = await write('PUT', urlOf(key()) + ends, { headers, body: file ?? text(), signal: saving.signal, waiting, id });
      isSaved = true;
      if (save.isConnected) location.hash = `#/value/${key()}`;
      notify(`Saved as revision ${revision}.`);
    } catch (problem) {
      unknown = problem.unknown && { ...unknown, id: problem.id };
      state.textContent = problem.unknown ? 'The write may have been applied. Your edit is kept. Check the key before you save again.' : '';
      if (problem.status === 412) await conflict().catch(showFailure);
      else showFailure(problem);
    }
    saving = undefined;
    save.disabled = false;
  }

  function showFailure(problem) {
    const isFull = problem.code === 'quota_exceeded' && link('Free up space', '#/cluster', { target: '_blank' });
    fill(notice, h('p', { class: 'error', role: 'alert' }, `${problem.unknown ? 'Outcome unknown' : 'Not saved'}: ${problem.message} `, isFull));
  }

  /** Shows a concurrent change next to the user's edit and offers resolutions. */
  async function conflict() {
    const check = ++checks.begun;
    const theirs = await readKey(key());
    const lease = await readLease(theirs);
    if (check < checks.finished) return;
    checks.finished = check;
    if (theirs?.mod_revision === base?.mod_revision) return;
    const [was, mine, other] = [comparable(base) ?? '', content(), comparable(theirs)];
    const isText = !file && [base, theirs].every(kv => !kv || kv.value !== undefined);
    const both = isText && theirs && base ? merge(was, mine, other) : undefined;
    const go = (value, kept) => () => resolveConflict(theirs, lease, value, kept);
    const begun = base ? `Changes since revision ${base.mod_revision}:` : 'The key did not exist when you started editing.';
    fill(notice, h('section', { class: 'conflict', role: 'alert' },
      h('h2', {}, theirs ? `Conflict: the key was modified at revision ${theirs.mod_revision}` : 'Conflict: the key was deleted'),
      h('p', {}, `Your edit is kept, but not saved yet. ${begun}`),
      h('div', { class: 'columns' },
        h('div', {}, h('h3', {}, 'Theirs'), showDiff(...pair(comparable(base), other))),
        h('div', {}, h('h3', {}, 'Yours'), showDiff(...pair(comparable(base), mine)))),
      h('div', { class: 'actions' },
        both !== undefined && button('Merge', go(both, mine), { class: 'primary' }),
        button('Keep mine', go()),
        theirs && button('Keep theirs', go(other, mine)))));
  }

  function resolveConflict(theirs, lease, value, kept) {
    base = theirs;
    if (theirs) offerLifetimes(lease);
    if (value !== undefined) setValue(theirs.value === undefined ? valueOf(theirs) : { text: value });
    fill(notice, kept !== undefined && h('details', { class: 'notice' }, h('summary', {}, 'Your original edit'),
      h('pre', { class: 'value' }, kept), button('Copy', () => copy(kept, 'your text')), button('Restore my edit', () => (setText(kept), compare()))));
    compare();
    area.focus();
  }

  async function choose() {
    const [chosen] = upload.files;
    if (!chosen) return;
    const bytes = new Uint8Array(await chosen.arrayBuffer());
    setValue({ text: decode(bytes), bytes });
    compare();
  }

  const loaded = begin();
  return {
    title: isNew ? 'New key' : `Edit ${readable(path)}`,
    node: [isNew ? h('h1', { tabindex: '-1' }, 'New key') : crumbs(path), from && h('p', { class: 'notice' }, `Save to restore the value of revision ${from}.`), form],
    path,
    dirty: () => !isSaved && begun !== undefined && !sameBytes(bytes(), begun),
    close: () => saving?.abort(),
    changed: keys => !saving && !isSaved && (!keys || keys.has(path)) && loaded.then(() => save.isConnected && conflict()).catch(() => {}),
    save: () => form.requestSubmit(),
  };
}
