// Editor view. It forwards each input to `editor-state.js` and displays that state. It keeps no data of its own.

import { mayWrite } from './account.js';
import { get, unchanged, write } from './api.js';
import { decode, readable, sameBytes, size, urlOf, valueOf, visibleText } from './bytes.js';
import { loader } from './current.js';
import { showDiff } from './diff.js';
import { ask, button, copy, download, fill, h, link, notify } from './dom.js';
import { Editor, NEVER } from './editor-state.js';
import { comparableBytes, crumbs, readKey } from './kv.js';
import { restoreError } from './space.js';

/** @import { Expiry, Put, State, Value, Version } from './editor-state.js' */

/** Milliseconds from a keystroke to the update of the diffs, which are slow for large values. */
const DIFF_DELAY = 150;

/**
 * `#/edit/KEY` edits a key, `#/edit/KEY?from=REVISION` restores a version, and `#/new/PREFIX` creates a key.
 * With `?shown=REVISION`, the editor restores that version if the key no longer exists.
 * @param {string} path
 * @param {URLSearchParams} query
 * @param {boolean} [isNew]
 */
export function edit(path, query, isNew) {
  const from = isNew ? null : query.get('from');
  const sender = retryingSender();
  const editor = new Editor(path, { read: readVersion, put: sender.put, confirmInvalidJson, changed: render });

  const field = { class: 'mono', autocomplete: 'off', spellcheck: 'false' };
  const name = h('input', { ...field, required: true, oninput: () => editor.rename(name.value), onkeydown: enterValue });
  const area = h('textarea', { ...field, rows: '14', 'aria-label': 'Value', oninput: () => editor.type(area.value) });
  const file = h('input', { type: 'file', class: 'hidden', tabindex: '-1', 'aria-label': 'File to upload', onchange: upload });
  const save = h('button', { class: 'primary' }, 'Save');
  const focusValue = () => (area.hidden ? save : area).focus();
  const expiry = expiryField(editor);
  const conflict = conflictSection(editor, focusValue);
  const sourceNote = h('p', { class: 'notice' });
  const readOnlyNote = !isNew && !mayWrite(path) && h('p', { class: 'notice' }, 'Your roles cannot write this key, so a save will be rejected.');
  const failure = h('div');
  const replaced = h('div');
  const difference = h('div');
  const warning = h('p', { class: 'error small' });
  const syntax = h('p', { class: 'error small' });
  const status = h('span');
  const form = h('form', { onsubmit: submit },
    isNew && h('label', {}, 'Key', name),
    conflict.node, replaced, from ? difference : area, syntax, warning, failure,
    h('div', { class: 'actions' },
      save,
      link('Cancel', path && !isNew ? `#/value/${path}` : '#/keys', { class: 'button' }),
      editButton('Format JSON', () => editor.format()),
      editButton('Upload file…', () => file.click()),
      file, expiry.node),
    h('p', { class: 'small', role: 'status' }, status, ' ', sender.node),
    from ? area : difference);

  /** @type {Partial<State>} The previous state. Unchanged parts stay in place, which preserves selections and clicks. */
  let rendered = {};
  let diffTimer;
  let hasMissedChange = false;

  function render() {
    const { state } = editor;
    form.hidden = state.phase === 'unavailable';
    if (form.hidden) return;
    // Only typing puts a new value into the text area before it reaches the state.
    const isTyping = state.value !== rendered.value && state.value.text === area.value && state.phase === rendered.phase;
    setField(name, editor.name);
    setField(area, state.value.text ?? '');
    area.hidden = state.value.text === undefined;
    expiry.render();
    setText(status, statusText(state));
    setText(warning, state.warning ?? '');
    setText(sourceNote, sourceText(state));
    if (state.failure !== rendered.failure) fill(failure, state.failure && failureNote(state, conflict.reveal));
    if (state.replaced !== rendered.replaced) fill(replaced, state.replaced.map(value => replacedEdit(editor, value, focusValue)));
    renderAvailability();
    if (state.phase === 'loading') return;

    setText(save, state.base ? `Save over revision ${state.base.revision}` : 'Save as a new key');
    if (state.base !== rendered.base || state.conflict !== rendered.conflict) {
      renderDiffs();
    } else if (isTyping) {
      clearTimeout(diffTimer);
      diffTimer = setTimeout(renderDiffs, DIFF_DELAY);
    } else if (state.value !== rendered.value) {
      renderDiffs();
    }
    rendered = state;
  }

  /** No control accepts input that the state would reject. Read-only fields keep the focus, and their text can be copied. */
  function renderAvailability() {
    const { phase } = editor.state;
    form.inert = phase === 'loading';
    for (const input of [name, area]) input.readOnly = !editor.acceptsInput;
    // A dialog blocks all controls, and returns the focus only to an enabled control.
    const isDisabled = !editor.acceptsInput && phase !== 'confirming';
    for (const control of [save, file, ...form.querySelectorAll('[data-edits]')]) control.disabled = isDisabled;
  }

  function renderDiffs() {
    const { base, value } = editor.state;
    const error = editor.invalidJson();
    setText(syntax, error ? `Invalid JSON: ${error}` : '');
    const isUnchanged = base && sameBytes(value.bytes, base.bytes);
    const note = h('p', { class: 'quiet' }, isSource(editor.state) ? 'This version equals the current value.' : 'No changes.');
    fill(difference, h('h2', {}, 'Unsaved changes'), isUnchanged ? note : diff(base, value));
    conflict.render();
  }

  /**
   * Enter would submit the form, and create the key with an empty value.
   * @param {KeyboardEvent} event
   */
  function enterValue(event) {
    if (event.key !== 'Enter' || event.ctrlKey || event.metaKey || event.isComposing) return;
    event.preventDefault();
    focusValue();
  }

  /** @param {SubmitEvent} event */
  async function submit(event) {
    event.preventDefault();
    const revision = await editor.save();
    // The reason is directly above the button, which a keyboard shortcut or a new conflict can leave outside the window.
    if (revision === undefined) return [warning, failure, save].forEach(node => node.scrollIntoView({ block: 'nearest' }));
    if (form.isConnected) location.hash = `#/value/${editor.state.key}`;
    notify(`Saved as revision ${revision}.`);
  }

  async function upload() {
    const [chosen] = file.files;
    // The browser reports no change if the same file is selected twice.
    file.value = '';
    if (!chosen) return;
    await editor.upload(chosen);
    focusValue();
  }

  const start = loader(async () => {
    await (isNew ? editor.create() : editor.load(from, query.get('shown')));
    if (editor.state.phase === 'unavailable') throw editor.state.failure;
    if (isNew) name.focus();
    else if (from) save.focus();
    else area.focus();
    if (hasMissedChange) changed();
  });

  const retryCheck = loader(async () => {
    const failure = await editor.keyChanged();
    if (failure) throw failure;
  }, 'A concurrent change may be missing');

  /** The checks run in parallel, so that a slow response does not hide a later conflict. Only their retries use a loader. */
  async function changed(keys) {
    if (keys && !keys.has(editor.state.key)) return;
    if (editor.state.phase === 'loading' || editor.state.phase === 'unavailable') hasMissedChange = true;
    else if (await editor.keyChanged()) retryCheck();
  }

  render();
  start();
  return {
    title: isNew ? 'New key' : `Edit ${readable(path)}`,
    node: [isNew ? h('h1', { tabindex: '-1' }, 'New key') : crumbs(path), readOnlyNote, sourceNote, form],
    path,
    dirty: () => editor.isDirty,
    close: sender.stop,
    changed,
    save: () => form.requestSubmit(),
  };
}

/** Creates a button that is disabled while the editor accepts no input. */
const editButton = (text, onclick, props) => button(text, onclick, { ...props, 'data-edits': true });

/** An unnecessary assignment would move the cursor and clear the browser's undo history. */
function setField(input, value) {
  if (input.value !== value) input.value = value;
}

function setText(node, text) {
  if (node.textContent !== text) node.textContent = text;
}

/**
 * @param {{bytes: Uint8Array}} [before]
 * @param {{bytes: Uint8Array}} [after]
 * @param {{bytes: Uint8Array}} [otherEdit] The other side of a conflict, so that both diffs have the lines of the merge.
 */
function diff(before, after, otherEdit) {
  const [older, newer, other] = [before, after, otherEdit].map(value => value && comparableBytes(value.bytes));
  return showDiff(older, newer, { other });
}

/** @param {State} state */
function statusText({ phase, value, unknownPut }) {
  if (phase === 'uploading') return 'Reading the file…';
  if (phase === 'saving') return 'Saving…';
  const sentences = [];
  if (unknownPut) sentences.push('The write may have been applied. Your edit is kept. Check the key before you save again.');
  if (value.text === undefined) {
    const reason = decode(value.bytes) === undefined ? 'is binary' : 'has mixed line endings, which the editor cannot preserve';
    sentences.push(`This value ${reason}: ${size(value.bytes.length)}. “Upload file…” replaces it.`);
  }
  return sentences.join(' ');
}

/** @param {State} state */
const isSource = ({ source, value }) => source !== undefined && sameBytes(value.bytes, source.bytes);

/** @param {State} state */
function sourceText(state) {
  const { base, source } = state;
  if (!source) return '';
  const effect = isSource(state) ? `Save to restore the value of revision ${source.revision}.` : `The value below differs from revision ${source.revision}.`;
  const text = `${base ? '' : 'The key was deleted. '}${effect}`;
  if (source.expiry.kind === 'never') return text;
  return `${text} That version had a lease or a TTL. If it is a lock or a registration, let its owner create it again. ` +
    'Otherwise select its expiry under “Expires”. The old lease may no longer exist.';
}

/**
 * @param {State} state
 * @param {() => void} showConflict
 */
function failureNote({ failure, source, conflict }, showConflict) {
  const note = h('p', { class: 'error', role: 'alert' }, failure.unknown ? 'Outcome unknown: ' : 'Not saved: ');
  if (failure.status === 412 && conflict) {
    note.append('resolve the conflict first. ', button('Show the conflict', showConflict));
  } else if (failure.code === 'lease_not_found') {
    note.append(`${failure.message}. Select another option under “Expires”.`);
  } else if (source) {
    // A compaction would delete the version that is being restored.
    note.append(restoreError(failure));
  } else {
    note.append(failure.message);
    if (failure.code === 'quota_exceeded') note.append(' ', link('Free up space', '#/cluster', { target: '_blank' }));
  }
  return note;
}

/**
 * @param {Editor} editor
 * @param {Value} value
 * @param {() => void} restored
 */
function replacedEdit(editor, value, restored) {
  const text = decode(value.bytes);
  return h('details', { class: 'notice' },
    h('summary', {}, value === editor.state.replaced.at(-1) ? 'Your original edit' : 'Your later edit'),
    h('pre', { class: 'value', tabindex: '0' }, visibleText(comparableBytes(value.bytes))),
    h('div', { class: 'actions' },
      text === undefined ? button('Download', () => download(value.bytes, 'value')) : button('Copy', () => copy(text, 'your text')),
      editButton('Restore my edit', () => {
        editor.restoreEdit(value);
        restored();
      })));
}

/** @param {Editor} editor */
function expiryField(editor) {
  const choose = () => editor.chooseExpiry(kind.value || 'never', seconds.value);
  const lease = h('option', { value: 'lease' });
  const unset = h('option', { value: 'unset', disabled: true }, 'select…');
  const kind = h('select', { 'aria-label': 'Expires', 'data-edits': true, onchange: choose },
    h('option', { value: '' }, 'never'), h('option', { value: 'ttl' }, 'in seconds:'));
  const seconds = h('input', { type: 'number', min: '1', required: true, 'aria-label': 'Seconds', oninput: choose });

  function render() {
    const { expiry, offeredLease } = editor;
    if (offeredLease) {
      setText(lease, `with lease ${offeredLease}`);
      if (!lease.parentNode) kind.prepend(lease);
    } else {
      lease.remove();
    }
    if (expiry.kind !== 'unset') unset.remove();
    else if (!unset.parentNode) kind.prepend(unset);
    setField(kind, expiry.kind === 'never' ? '' : expiry.kind);
    setField(seconds, expiry.seconds);
    seconds.readOnly = !editor.acceptsInput;
    seconds.hidden = expiry.kind !== 'ttl';
    // An invalid number in a hidden field would block the form without a message.
    seconds.disabled = seconds.hidden;
  }
  return { node: h('label', { class: 'inline' }, 'Expires ', kind, seconds), render };
}

/**
 * Shows a concurrent change next to the user's edit, and offers resolutions.
 * @param {Editor} editor
 * @param {() => void} resolved
 */
function conflictSection(editor, resolved) {
  const resolution = (text, transition, props) => editButton(text, () => {
    transition();
    resolved();
  }, props);
  const merge = resolution('Merge', () => editor.merge(), { class: 'primary' });
  const keepMine = resolution('Keep mine', () => editor.keepMine());
  const keepTheirs = resolution('Keep theirs', () => editor.keepTheirs());
  const title = h('h2');
  const explanation = h('p');
  const columns = h('div', { class: 'columns' });
  const advice = h('p');
  const actions = h('div', { class: 'actions' });
  // The alert omits the diffs, which a screen reader would repeat after each keystroke.
  const section = h('section', { class: 'conflict' }, h('div', { role: 'alert' }, title, explanation), columns, advice, actions);
  const node = h('div');

  function render() {
    const { base, value, conflict } = editor.state;
    if (!conflict) {
      section.remove();
      return;
    }
    const { theirs } = conflict;
    const { reason } = editor.merged();
    setText(title, conflictTitle(editor.state));
    setText(explanation, `Your edit is kept, but not saved yet.${base ? ` Changes since revision ${base.revision}:` : ''}`);
    setText(advice, reason && theirs ? noMergeText(base, reason) : '');
    fill(columns, h('div', {}, h('h3', {}, 'Theirs'), diff(base, theirs, value)), h('div', {}, h('h3', {}, 'Yours'), diff(base, value, theirs)));
    const offered = [!reason && merge, keepMine, theirs && keepTheirs].filter(Boolean);
    for (const control of offered) control.disabled = !editor.acceptsInput;
    // Inserting a button again would cancel a click.
    if (offered.length !== actions.childElementCount) fill(actions, offered);
    if (!section.parentNode) node.append(section);
  }
  return { node, render, reveal: () => actions.scrollIntoView({ block: 'end' }) };
}

/** @param {State} state */
function conflictTitle({ base, conflict: { theirs } }) {
  if (!theirs) return 'Conflict: the key was deleted';
  return base ? `Conflict: the key was modified at revision ${theirs.revision}` : 'Conflict: the key already exists';
}

/**
 * @param {Version | undefined} base
 * @param {string} reason
 */
function noMergeText(base, reason) {
  if (!base) return '“Keep mine” replaces the existing value.';
  return `The edits cannot be merged, because ${reason}. “Keep mine” discards their change. After “Keep theirs”, you can copy from your edit.`;
}

/** Sends the writes of an editor. During retries, `node` has their cause and a button that stops them. */
function retryingSender() {
  let retries = new AbortController();
  const stop = () => retries.abort();
  const cause = h('span');
  const node = h('span');

  /** @param {Error} problem */
  function waiting(problem) {
    cause.textContent = `${problem.message} Retrying… `;
    // Inserting the button again would cancel a click.
    if (!node.firstChild) fill(node, cause, button('Stop retrying', stop, { class: 'quiet' }));
  }

  /** @param {Put} put */
  async function put({ key, bytes, query, revision, id }) {
    retries = new AbortController();
    const headers = unchanged(revision && { mod_revision: revision });
    try {
      return (await write('PUT', urlOf(key) + query, { headers, body: bytes, signal: retries.signal, waiting, id })).revision;
    } finally {
      fill(node);
    }
  }
  return { node, put, stop };
}

/** @param {string} error */
function confirmInvalidJson(error) {
  const body = [h('p', {}, 'The current value is valid JSON. Programs that read this key may fail.'), h('p', { class: 'error' }, error)];
  return ask({ title: 'Save invalid JSON?', body, yes: 'Save anyway', no: 'Keep editing', danger: true });
}

/**
 * @param {string} key
 * @param {string} [revision]
 * @returns {Promise<Version | undefined>}
 */
async function readVersion(key, revision) {
  const kv = await readKey(key, revision);
  return kv && { revision: kv.mod_revision, bytes: valueOf(kv).bytes, expiry: await readExpiry(kv.lease) };
}

/**
 * @param {string} [lease]
 * @returns {Promise<Expiry>}
 */
async function readExpiry(lease) {
  if (!lease) return NEVER;
  try {
    const { owned, ttl } = await get(`v1/leases/${lease}`);
    if (owned) return { kind: 'ttl', seconds: String(Math.ceil(ttl)) };
  } catch (problem) {
    // The server hides a lease if the user cannot read all attached keys. If the lease has expired instead, the save is rejected.
    if (problem.status !== 404) throw problem;
  }
  return { ...NEVER, kind: 'lease', lease };
}
