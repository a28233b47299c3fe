// Seeded sessions with ui/editor-state.js, without a browser. Each session mixes input with concurrent writes and with slow, reordered,
// failed and lost responses. Each injected bug must fail a seed.
//
//   node scripts/ui-test.d/editor-seeds.mjs [FIRST [LAST]]

import assert from 'node:assert/strict';
import { setImmediate as settle } from 'node:timers/promises';

import { importUi, seeded } from './seeds.mjs';

const SEEDS = 1000;
const STEPS = 80;
const KEYS = ['a', 'b', 'c'];
/** The test represents bytes as Latin-1 strings, which can be compared and printed. */
const VALUES = ['', 'a\nb\nc\nd', 'a\nb\nc\nd\n', 'a\r\nb\r\nc\r\nd', 'a\r\nb\nc', '\xef\xbb\xbfa\nb\nc', '\xff\xfe{\0}\0', '{"n":12345678901234567890}'];
const EXPIRIES = [{ kind: 'never', seconds: '60' }, { kind: 'ttl', seconds: '600' }, { kind: 'lease', seconds: '60', lease: '7' }];

const stringOf = bytes => Buffer.from(bytes).toString('latin1');
const bytesOf = string => Uint8Array.from(Buffer.from(string, 'latin1'));
const queryOf = ({ kind, seconds, lease }) => ({ unset: 'unset', never: '', ttl: `?ttl=${seconds}s`, lease: `?lease=${lease}` })[kind];

/** A user, a member and another client. */
class Session {
  /** The keys `a` and `b` start with one revision, as after an import. */
  store = new Map();
  revision = 2;
  /** The applied writes by idempotency key. */
  applied = new Map();
  /** Requests, responses, file reads and dialogs that can complete next. */
  pending = [];
  /** The form that the user's actions must have produced. */
  expected;
  /** Accepted input that the user has not edited since. */
  entered = new Set();
  /** The version of the key that the user has agreed to replace. */
  agreed;
  written;
  log = [];
  counter = 0;

  constructor(Editor, seed) {
    this.pick = seeded(seed);
    for (const key of ['a', 'b']) this.store.set(key, this.version(key, this.pick(VALUES)));
    this.old = { ...this.version(undefined, this.pick(VALUES)), revision: 1 };
    this.mode = this.pick(['edit', 'new', 'restore']);
    this.editor = new Editor(this.pick(KEYS), {
      read: (key, revision) => this.request(() => (revision ? this.old : this.store.get(key))),
      put: put => this.put(put),
      confirmInvalidJson: () => this.delay().then(() => this.pick([true, false])),
      changed: () => (this.rendered = this.editor.state),
    });
  }

  version(key, value) {
    return { key, revision: this.revision, bytes: bytesOf(value), expiry: this.pick(EXPIRIES) };
  }

  delay() {
    return new Promise(resolve => this.pending.push(resolve));
  }

  async request(handle, id) {
    const outcome = this.expected ? this.pick(['ok', 'ok', 'ok', 'rejected', 'lost']) : 'ok';
    await this.delay();
    if (outcome === 'rejected') throw { message: outcome, status: 507 };
    const result = handle();
    await this.delay();
    if (outcome === 'lost') throw { message: outcome, unknown: true, id };
    return result;
  }

  async put({ key, bytes, query, revision, id = `id-${++this.counter}` }) {
    const apply = () => {
      if (this.applied.has(id)) return this.applied.get(id);
      const current = this.store.get(key);
      if (current?.revision !== revision) return undefined;
      if (current !== this.agreed) this.overwritten = key;
      this.revision++;
      this.store.set(key, this.version(key, stringOf(bytes)));
      this.applied.set(id, { key, value: stringOf(bytes), expiry: query });
      return this.applied.get(id);
    };
    this.written = await this.request(apply, id);
    if (!this.written) throw { message: 'conflict', status: 412 };
    return this.revision;
  }

  /** Returns the content of the form. */
  shown() {
    const { text, lineEnd, bytes } = this.editor.state.value;
    const value = stringOf(text === undefined ? bytes : Buffer.from(text.split(/\r\n|\r|\n/).join(lineEnd)));
    return { key: this.editor.name, value, expiry: queryOf(this.editor.expiry) };
  }

  /** Returns the result that a merge would have. It must contain each new line of both sides. */
  offeredMerge() {
    const { text } = this.editor.merged();
    if (text === undefined) return undefined;
    const merged = stringOf(Buffer.from(text));
    const known = `${stringOf(this.agreed.bytes)}\n${merged}`.split('\n');
    for (const line of `${this.expected.value}\n${stringOf(this.editor.state.conflict.theirs.bytes)}`.split('\n')) {
      assert.ok(known.includes(line), `the merge loses the line ${line}`);
    }
    return merged;
  }

  /** Calls a transition, even if the form is disabled. `effect` updates the expectation if the form has accepted the input. */
  input(transition, effect) {
    const isAccepted = this.editor.acceptsInput;
    transition();
    if (isAccepted) effect();
  }

  enter(value) {
    this.expected.value = value;
    this.entered.add(value);
  }

  edit(value) {
    this.entered.delete(this.expected.value);
    this.enter(value);
  }

  agree(version) {
    this.agreed = version;
    if (version && !this.hasChosenExpiry) this.expected.expiry = queryOf(version.expiry);
  }

  /** The actions of the user and of the environment. */
  actions = {
    type: () => {
      const { text } = this.editor.state.value;
      if (text === undefined) return;
      const added = `<${++this.counter}>`;
      this.input(() => this.editor.type(text + added), () => this.edit(this.expected.value + added));
    },
    upload: () => {
      const value = this.pick([...VALUES, undefined]);
      const isAccepted = this.editor.acceptsInput;
      const previous = this.expected?.value;
      const arrayBuffer = async () => {
        await this.delay();
        if (value === undefined) throw new Error('unreadable file');
        // Input that was accepted during the read is newer than the file.
        if (isAccepted && this.expected.value === previous) this.enter(value);
        return bytesOf(value).buffer;
      };
      this.editor.upload({ arrayBuffer });
    },
    format: () => this.input(() => this.editor.format(), () => {
      const { value } = this.shown();
      assert.equal(value.replace(/\s/g, ''), this.expected.value.replace(/\s/g, ''), 'formatting changed more than white space');
      if (value !== this.expected.value) this.edit(value);
    }),
    rename: () => {
      if (this.mode !== 'new') return;
      const key = this.pick(KEYS.filter(other => other !== this.expected.key));
      this.input(() => this.editor.rename(key), () => {
        this.expected.key = key;
        this.agreed = undefined;
        if (!this.hasChosenExpiry) this.expected.expiry = '';
      });
    },
    chooseExpiry: () => {
      const lease = this.editor.offeredLease;
      const expiry = { kind: this.pick(['never', 'ttl', lease ? 'lease' : 'ttl']), seconds: String(++this.counter), lease };
      this.input(() => this.editor.chooseExpiry(expiry.kind, expiry.seconds), () => {
        this.expected.expiry = queryOf(expiry);
        this.hasChosenExpiry = true;
      });
    },
    keepMine: () => {
      const { conflict } = this.editor.state;
      if (conflict) this.input(() => this.editor.keepMine(), () => this.agree(conflict.theirs));
    },
    keepTheirs: () => {
      const theirs = this.editor.state.conflict?.theirs;
      if (!theirs) return;
      this.input(() => this.editor.keepTheirs(), () => {
        this.expected.value = stringOf(theirs.bytes);
        this.agree(theirs);
      });
    },
    merge: () => {
      const theirs = this.editor.state.conflict?.theirs;
      const merged = this.offeredMerge();
      this.input(() => this.editor.merge(), () => {
        if (merged === undefined) return;
        if (merged === stringOf(theirs.bytes)) this.expected.value = merged;
        else this.enter(merged);
        this.agree(theirs);
      });
    },
    restoreEdit: () => {
      const value = this.pick(this.editor.state.replaced);
      if (value) this.input(() => this.editor.restoreEdit(value), () => this.enter(stringOf(value.bytes)));
    },
    save: () => void this.editor.save(),
    concurrentWrite: () => {
      const { key } = this.editor.state;
      const extended = `[${++this.counter}]${stringOf(this.store.get(key)?.bytes ?? [])}`;
      const value = this.pick([extended, extended, this.pick(VALUES), undefined]);
      this.revision++;
      if (value === undefined) this.store.delete(key);
      else this.store.set(key, this.version(key, value));
      if (this.pick([true, false])) this.editor.keyChanged();
    },
    event: () => void this.editor.keyChanged(),
    complete: () => {
      const next = this.pick(this.pending);
      this.pending = this.pending.filter(other => other !== next);
      next?.();
    },
  };

  async step(action) {
    this.log.push(action);
    this.actions[action]();
    await settle();
  }

  check() {
    const { state, isDirty } = this.editor;
    const shown = this.shown();
    assert.equal(this.rendered, state, 'the view was not notified');
    assert.deepEqual(shown, this.expected);
    assert.equal(state.conflict?.theirs?.key ?? shown.key, shown.key, 'the conflict shows another key');
    assert.equal(this.overwritten, undefined, 'the save replaced a version that the user has not seen');
    this.offeredMerge();
    const available = [shown.value, ...state.replaced.map(({ bytes }) => stringOf(bytes))];
    for (const value of this.entered) assert.ok(available.includes(value), `the input ${JSON.stringify(value)} vanished`);
    if (this.mode !== 'restore' && this.entered.size === 0) assert.deepEqual(state.replaced, [], 'an edit without input');
    if (state.phase === 'saved') {
      assert.deepEqual(this.written, shown);
    } else if (shown.key !== this.initial.key || [...this.entered].some(value => value !== this.initial.value)) {
      assert.ok(isDirty, 'the user can leave without a question');
    }
  }

  async load() {
    const { key } = this.editor.state;
    if (this.mode === 'new') {
      this.editor.create();
    } else {
      this.agreed = this.store.get(key);
      this.editor.load(this.mode === 'restore' ? '1' : undefined);
    }
    while (this.pending.length > 0) await this.step(this.pick(['complete', 'complete', 'type', 'save', 'upload']));
    const source = this.mode === 'restore' ? this.old : this.agreed;
    const needsChoice = !this.agreed && source && source.expiry.kind !== 'never';
    const expiry = needsChoice ? { kind: 'unset' } : this.agreed?.expiry;
    this.initial = { key, value: stringOf(source?.bytes ?? []), expiry: expiry ? queryOf(expiry) : '' };
    this.expected = { ...this.initial };
  }

  async run() {
    await this.load();
    // Each seed has its own weights, so that long sequences of a few actions also occur.
    const weighted = Object.keys(this.actions).flatMap(action => Array(this.pick([0, 1, 3])).fill(action));
    // A successful save ends the session, so most sessions postpone it.
    const firstSave = this.pick([0, STEPS / 2, STEPS - 20]);
    const mix = [...weighted, 'type', 'concurrentWrite', ...Array(this.pick([4, 16])).fill('complete')];
    const ending = ['complete', 'complete', 'keepMine', 'save'];
    for (let steps = 0; this.editor.state.phase !== 'saved'; steps++) {
      assert.ok(steps < STEPS + 1000, 'the editor can no longer save');
      const action = this.pick(steps < STEPS ? mix : ending);
      if (steps === STEPS && this.expected.expiry === 'unset') ending.push('chooseExpiry');
      await this.step(action === 'save' && steps < firstSave ? 'complete' : action);
      this.check();
    }
  }
}

/** Name, original code and replacement. */
const BUGS = [
  ['input during the load', "return this.state.phase === 'editing';", "return ['editing', 'loading'].includes(this.state.phase);"],
  ['typing during a save', '!this.acceptsInput || this.state.value.text', "this.state.phase === 'loading' || this.state.value.text"],
  ['input during an upload', "this.#update({ phase: 'uploading' });", ''],
  ['a merge of an outdated value', '[base.bytes, value.bytes,', '[base.bytes, (conflict.mine ??= value).bytes,'],
  ['formatting of an outdated value', 'lineEnd } = this.state.value;', 'lineEnd } = this.#initial.value;'],
  ['a base from the previous name', 'key, base: undefined,', 'key,'],
  ['a conflict from the previous name', 'key !== this.state.key || check', 'check'],
  ['only one replaced value', 'replaced.unshift(previous)', 'replaced.splice(0, 1, previous)'],
  ['a conflict resets the chosen expiry', 'base: theirs,', 'base: theirs, chosenExpiry: undefined,'],
  ['a deleted key becomes permanent', 'theirs.expiry : this.state.inheritedExpiry', 'theirs.expiry : NEVER'],
  ['a restored key becomes permanent', "this.expiry.kind === 'unset'", 'false'],
  ['one idempotency key for two values', ' && sameBytes(a.bytes, b.bytes)', ''],
  ['replaced values are left without a question', ' || replaced.length > 0', ''],
  ['mixed line endings are converted', "text.replaceAll('\\n', lineEnd) !== stored", 'false'],
];

const importEditor = async (from, to) => (await importUi('editor-state.js', from, to)).Editor;

async function firstFailure(Editor, first, last) {
  for (let seed = first; seed <= last; seed++) {
    const session = new Session(Editor, seed);
    try {
      await session.run();
    } catch (error) {
      return { seed, error, steps: [session.mode, ...session.log].join(' ') };
    }
  }
  return undefined;
}

const wanted = process.argv.slice(2).map(Number);
assert.ok(wanted.every(Number.isInteger), 'the arguments are the first and the last seed');
const [first, last = first] = wanted.length > 0 ? wanted : [1, SEEDS];
const failure = await firstFailure(await importEditor(), first, last);
if (failure) {
  console.log(`FAILED  node scripts/ui-test.d/editor-seeds.mjs ${failure.seed}\n${failure.steps}`);
  throw failure.error;
}
console.log(`ok      the editor with the seeds ${first} to ${last}`);
for (const [name, from, to] of wanted.length > 0 ? [] : BUGS) {
  const detection = await firstFailure(await importEditor(from, to), first, last);
  assert.ok(detection, `no seed detects this bug: ${name}`);
  console.log(`ok      detected: ${name} (seed ${detection.seed})`);
}
