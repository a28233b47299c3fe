// @ts-check
// The state of the editor and its transitions, without DOM access. `edit.js` displays the state and forwards each input.
//
// - A transition reads the state when it runs. After an `await`, it either checks that its result still applies, or it has blocked input.
// - Only the phase `editing` accepts input, so no pending operation can discard any.
// - A transition that replaces an unsaved value keeps that value in `replaced`.

import { bytesOf, decode, sameBytes, typedPath } from './bytes.js';
import { formatJson, isJson, jsonError } from './json.js';
import { merge } from './merge.js';

/**
 * @typedef {object} Value
 * @property {Uint8Array} bytes
 * @property {string} [text] The content of the text area. Absent if a text area would alter the bytes.
 * @property {string} lineEnd The stored form of each line break in `text`.
 * @property {boolean} [isUnedited] The value contains no input of the user.
 *
 * @typedef {object} Expiry
 * @property {'never' | 'ttl' | 'lease' | 'unset'} kind With `unset`, the user must choose before a save.
 * @property {string} seconds The content of the field for `ttl`.
 * @property {string} [lease] The ID for `lease`.
 *
 * @typedef {{revision: number, bytes: Uint8Array, expiry: Expiry}} Version
 *
 * @typedef {object} Put
 * @property {string} key
 * @property {Uint8Array} bytes
 * @property {string} query The expiry, as the query of a URL.
 * @property {number} [revision] The revision that the key must have. If absent, the key must not exist.
 * @property {string} [id] The idempotency key of an earlier attempt.
 *
 * @typedef {{message: string, status?: number, code?: string, unknown?: boolean, id?: string}} Failure
 *
 * @typedef {object} Environment
 * @property {(key: string, revision?: string) => Promise<Version | undefined>} read
 * @property {(put: Put) => Promise<number>} put Returns the new revision.
 * @property {(error: string) => Promise<boolean>} confirmInvalidJson
 * @property {() => void} changed Called after each change of the state.
 *
 * @typedef {object} State
 * @property {'loading' | 'unavailable' | 'editing' | 'uploading' | 'confirming' | 'saving' | 'saved'} phase
 * @property {string} key A path, as defined in `bytes.js`.
 * @property {Value} value
 * @property {Value[]} replaced Unsaved values that the user can restore, newest first.
 * @property {Expiry} inheritedExpiry The default, because a put without an expiry makes the key permanent.
 * @property {Expiry} [chosenExpiry]
 * @property {Version} [base] The version that a save replaces.
 * @property {Version} [source] The old version that is being restored.
 * @property {{theirs?: Version}} [conflict] `theirs` is absent if the key was deleted.
 * @property {Put} [unknownPut] A write that may have been applied.
 * @property {Failure} [failure] The error of the load or of the last save.
 * @property {string} [warning] The reason why the last action had no effect.
 */

/** @type {Expiry} */
export const NEVER = { kind: 'never', seconds: '60' };
const EMPTY = new Uint8Array();

export class Editor {
  /** @type {Readonly<State>} */
  #state;
  /** @type {Readonly<State>} The state before the first input. */
  #initial;
  #environment;
  /** Sequence numbers of the checks for a conflict. */
  #checks = { started: 0, shown: 0 };

  /**
   * @param {string} key
   * @param {Environment} environment
   */
  constructor(key, environment) {
    this.#state = { phase: 'loading', key, value: valueOfBytes(EMPTY), replaced: [], inheritedExpiry: NEVER };
    this.#initial = this.#state;
    this.#environment = environment;
  }

  get state() {
    return this.#state;
  }

  get acceptsInput() {
    return this.state.phase === 'editing';
  }

  /** The name of a new key. */
  get name() {
    return decode(bytesOf(this.state.key)) ?? '';
  }

  get expiry() {
    return this.state.chosenExpiry ?? this.state.inheritedExpiry;
  }

  /** The ID of the lease that the user can select. */
  get offeredLease() {
    return this.expiry.kind === 'lease' ? this.expiry.lease : this.state.inheritedExpiry.lease;
  }

  /** Whether closing the editor would lose input or abandon an operation. */
  get isDirty() {
    const { phase, key, value, replaced, chosenExpiry, inheritedExpiry } = this.state;
    if (phase === 'loading' || phase === 'unavailable' || phase === 'saved') return false;
    if (phase !== 'editing' || replaced.length > 0) return true;
    if (chosenExpiry && queryOf(chosenExpiry) !== queryOf(inheritedExpiry)) return true;
    return key !== this.#initial.key || !sameBytes(value.bytes, this.#initial.value.bytes);
  }

  /** Returns the syntax error of a value that replaces JSON. A bare number or word counts as plain text. */
  invalidJson() {
    const stored = decode(this.state.base?.bytes ?? EMPTY) ?? '';
    if (!/^\s*[{["]/.test(stored) || jsonError(stored)) return undefined;
    const edited = decode(this.state.value.bytes);
    return edited === undefined ? 'The value is binary' : jsonError(edited);
  }

  /**
   * Returns both sides of the conflict as one text, or the reason why they cannot be merged.
   * @returns {{text?: string, reason?: string}}
   */
  merged() {
    const { base, value, conflict } = this.state;
    if (!base || !conflict?.theirs) return { reason: 'the key was created or deleted' };
    const [original, mine, theirs] = [base.bytes, value.bytes, conflict.theirs.bytes].map(decode);
    if (original === undefined || mine === undefined || theirs === undefined) return { reason: 'a value is binary' };
    return merge(original, mine, theirs);
  }

  /** Starts a new key. The field for its name accepts neither binary data nor line breaks. */
  create() {
    this.#start({ key: typedPath(this.name.replace(/[\r\n]/g, '')), value: { ...valueOfBytes(EMPTY), isUnedited: true } });
  }

  /**
   * Starts with the current value of the key, or with its value at a revision. It can be repeated in the phase `unavailable`.
   * @param {string} [from]
   * @param {string} [shown] The revision that the user has seen. It is restored if the key was deleted since then.
   */
  async load(from, shown) {
    try {
      const base = await this.#environment.read(this.state.key);
      const revision = base ? from : from ?? shown;
      const source = revision ? await this.#environment.read(this.state.key, revision) : undefined;
      if (revision && !source) throw Object.assign(new Error(`The key did not exist at revision ${revision}.`), { status: 404 });
      let inheritedExpiry = base?.expiry ?? NEVER;
      // A deleted lock or registration has no safe default. It would be permanent, or last as long as the session of its former owner.
      if (!base && source && source.expiry.kind !== 'never') inheritedExpiry = { kind: 'unset', seconds: '', lease: source.expiry.lease };
      const value = valueOfBytes(source?.bytes ?? base?.bytes ?? EMPTY);
      this.#start({ base, source, inheritedExpiry, failure: undefined, value: { ...value, isUnedited: !source } });
    } catch (error) {
      this.#update({ phase: 'unavailable', failure: /** @type {Failure} */ (error) });
    }
  }

  /** @param {string} text The entire content of the text area. */
  type(text) {
    if (!this.acceptsInput || this.state.value.text === undefined) return;
    this.#update({ value: valueOfText(text, this.state.value.lineEnd), warning: undefined });
  }

  /** @param {string} name */
  rename(name) {
    const key = typedPath(name);
    if (!this.acceptsInput || key === this.state.key) return;
    // The keys of one transaction share a revision, so the base of the previous name could match another key.
    this.#update({ key, base: undefined, conflict: undefined, inheritedExpiry: NEVER, failure: undefined });
  }

  /**
   * @param {Expiry['kind']} kind
   * @param {string} seconds
   */
  chooseExpiry(kind, seconds) {
    if (!this.acceptsInput) return;
    this.#update({ chosenExpiry: { kind, seconds, lease: this.offeredLease }, warning: undefined });
  }

  /** @param {{arrayBuffer: () => Promise<ArrayBuffer>}} file */
  async upload(file) {
    if (!this.acceptsInput) return;
    this.#update({ phase: 'uploading' });
    try {
      const value = valueOfBytes(new Uint8Array(await file.arrayBuffer()));
      this.#update({ phase: 'editing', ...this.#replacement(value) });
    } catch (error) {
      this.#update({ phase: 'editing', warning: `Not uploaded: ${/** @type {Error} */ (error).message}` });
    }
  }

  format() {
    if (!this.acceptsInput) return;
    const { bytes, lineEnd } = this.state.value;
    const text = decode(bytes);
    if (text === undefined) {
      this.#update({ warning: 'Not formatted: the value is not UTF-8' });
    } else if (isJson(text)) {
      this.#update({ value: valueOfText(formatJson(text), lineEnd), warning: undefined });
    } else {
      this.#update({ warning: `Not formatted: ${jsonError(text) ?? 'the value is no JSON object or array'}` });
    }
  }

  /**
   * Handles the event that another client may have changed the key. Returns the error of a failed read.
   * @returns {Promise<Failure | undefined>}
   */
  async keyChanged() {
    // During a save, the event can be that of the save.
    if (this.state.phase === 'saving' || this.state.phase === 'saved') return undefined;
    return this.#checkForConflict().then(() => undefined, failure => failure);
  }

  keepMine() {
    if (!this.acceptsInput || !this.state.conflict) return;
    this.#resolveConflict(this.state.value);
  }

  keepTheirs() {
    const theirs = this.state.conflict?.theirs;
    if (!this.acceptsInput || !theirs) return;
    const edit = [this.state.value, ...this.state.replaced].find(value => sameBytes(value.bytes, theirs.bytes));
    this.#resolveConflict(edit ?? { ...valueOfBytes(theirs.bytes), isUnedited: true });
  }

  merge() {
    if (!this.acceptsInput || !this.state.conflict) return;
    const { text, reason } = this.merged();
    if (text === undefined) {
      this.#update({ warning: `The edits were not merged, because ${reason}` });
    } else if (text === decode(this.state.conflict.theirs?.bytes)) {
      this.keepTheirs();
    } else {
      this.#resolveConflict(valueOfBytes(new TextEncoder().encode(text)));
    }
  }

  /** @param {Value} value An element of `replaced`. */
  restoreEdit(value) {
    if (!this.acceptsInput) return;
    this.#update(this.#replacement(value));
  }

  /** Returns the new revision if the value was saved. */
  async save() {
    if (!this.acceptsInput || this.state.key === '') return undefined;
    if (this.expiry.kind === 'unset') {
      this.#update({ warning: 'Not saved: select an option under “Expires”' });
      return undefined;
    }
    const error = this.invalidJson();
    if (error) {
      this.#update({ phase: 'confirming' });
      if (!await this.#environment.confirmInvalidJson(error)) {
        this.#update({ phase: 'editing' });
        return undefined;
      }
    }
    this.#update({ phase: 'saving', failure: undefined, warning: undefined });
    const put = this.#nextPut();
    try {
      const revision = await this.#environment.put(put);
      this.#update({ phase: 'saved', unknownPut: undefined });
      return revision;
    } catch (failure) {
      await this.#saveFailed(put, /** @type {Failure} */ (failure));
      return undefined;
    }
  }

  /** @returns {Put} */
  #nextPut() {
    const { key, value, base, unknownPut } = this.state;
    const put = { key, bytes: value.bytes, query: queryOf(this.expiry), revision: base?.revision };
    // The server returns the first result for an idempotency key, so only an identical write can reuse that key.
    if (unknownPut && isSamePut(put, unknownPut)) return { ...put, id: unknownPut.id };
    return put;
  }

  /**
   * @param {Put} put
   * @param {Failure} failure
   */
  async #saveFailed(put, failure) {
    if (failure.status !== 412) {
      // The rejection of one attempt leaves the outcome of an earlier attempt unknown.
      const unknownPut = failure.unknown ? { ...put, id: failure.id } : this.state.unknownPut;
      this.#update({ phase: 'editing', failure, unknownPut });
      return;
    }
    try {
      await this.#checkForConflict();
      this.#update({ phase: 'editing', unknownPut: undefined, failure });
    } catch (error) {
      this.#update({ phase: 'editing', unknownPut: undefined, failure: /** @type {Failure} */ (error) });
    }
  }

  async #checkForConflict() {
    const { key } = this.state;
    if (key === '') return;
    const check = ++this.#checks.started;
    const theirs = await this.#environment.read(key);
    // A slow response can describe a previous name, or an older version than the one that is shown.
    if (key !== this.state.key || check < this.#checks.shown) return;
    this.#checks.shown = check;
    this.#update({ conflict: theirs?.revision === this.state.base?.revision ? undefined : { theirs } });
  }

  /** @param {Value} value */
  #resolveConflict(value) {
    const theirs = this.state.conflict?.theirs;
    // If the key was deleted because its lease expired, it must not return as a permanent key.
    const inheritedExpiry = theirs ? theirs.expiry : this.state.inheritedExpiry;
    this.#update({ ...this.#replacement(value), base: theirs, inheritedExpiry, conflict: undefined, failure: undefined });
  }

  /**
   * Returns the changes that replace the value without losing it.
   * @param {Value} value
   * @returns {Partial<State>}
   */
  #replacement(value) {
    const previous = this.state.value;
    const replaced = this.state.replaced.filter(other => !sameBytes(other.bytes, value.bytes));
    const isKept = [value, ...replaced].some(other => sameBytes(other.bytes, previous.bytes));
    if (!previous.isUnedited && !isKept) replaced.unshift(previous);
    return { value, replaced, warning: undefined };
  }

  /** @param {Partial<State>} changes */
  #start(changes) {
    this.#initial = { ...this.state, ...changes, phase: 'editing' };
    this.#update(this.#initial);
  }

  /** @param {Partial<State>} changes */
  #update(changes) {
    this.#state = { ...this.state, ...changes };
    this.#environment.changed();
  }
}

/**
 * @param {string} text
 * @param {string} lineEnd
 * @returns {Value}
 */
function valueOfText(text, lineEnd) {
  return { bytes: new TextEncoder().encode(text.replaceAll('\n', lineEnd)), text, lineEnd };
}

/**
 * @param {Uint8Array} bytes
 * @returns {Value}
 */
function valueOfBytes(bytes) {
  const stored = decode(bytes);
  if (stored === undefined) return { bytes, lineEnd: '\n' };
  const lineEnd = stored.includes('\r\n') ? '\r\n' : '\n';
  // A text area converts each line break to LF, so it cannot preserve mixed line endings.
  const text = stored.replace(/\r\n?/g, '\n');
  if (text.replaceAll('\n', lineEnd) !== stored) return { bytes, lineEnd: '\n' };
  return { bytes, text, lineEnd };
}

/** @param {Expiry} expiry */
function queryOf({ kind, seconds, lease }) {
  return { unset: '', never: '', ttl: `?ttl=${Number(seconds)}s`, lease: `?lease=${lease}` }[kind];
}

/**
 * @param {Put} a
 * @param {Put} b
 */
function isSamePut(a, b) {
  return a.key === b.key && a.query === b.query && a.revision === b.revision && sameBytes(a.bytes, b.bytes);
}
