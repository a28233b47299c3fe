// The rule of all views: a view is current, or reports that it is not and recovers automatically.
//
// A view reads through a `loader` and handles no errors of its reads. `freshness` shows them above the view.

import { reasonOf } from './api.js';
import { fill, h } from './dom.js';
import { now, on, serialized } from './live.js';

/** A costly read is repeated after this multiple of its duration, plus `MIN_REST` milliseconds. */
const REST_FACTOR = 10;
const MIN_REST = 500;
/** A duration can include a suspension of the computer. */
const MAX_REST = 30000;
/** Without TLS, a browser opens six connections. The watch, the status and the lists need the rest. */
const PARALLEL_READS = 3;

const failure = h('p', { class: 'error failure', role: 'status' });
const delay = h('div', { class: 'delay small', hidden: true }, h('span', {}, 'Outdated: an update follows'));
export const freshness = [delay, failure];

/** The loaders of the open view. */
let loaders = [];
let scope = new AbortController();

/** Stops the loaders of the previous view. Later loaders belong to the next view. */
export function resetLoaders() {
  scope.abort();
  scope = new AbortController();
  loaders = [];
  show();
}

/** Whether a retry cannot succeed. The response to a HEAD has no code. */
const isFinal = problem => problem.status === 410 || problem.code === 'invalid_key';

/** Calls `retry` after each poll that has reached the member. A hidden tab does not poll. */
export const onReachable = retry => on('state', () => now.lostSince || retry());

/**
 * Returns a function that runs `read`, never twice at a time. A failed read is reported, and retried until it succeeds or the view closes.
 * For a read whose cost grows with the store, the method `soon` replaces the call after a change. It marks the view until the read is due.
 * @param {(closed: AbortSignal) => Promise<any>} read
 * @param {string} [effect] The effect of a failure. The default depends on whether a read has succeeded.
 */
export function loader(read, effect) {
  const { signal } = scope;
  const state = { message: '', isOutdated: false, runIfDue };
  let hasLoaded = false;
  let isWanted = false;
  let dueAt = 0;

  const load = serialized(async () => {
    if (signal.aborted) return;
    const start = Date.now();
    const rest = factor => Math.min(MAX_REST, factor * (Date.now() - start));
    [isWanted, dueAt] = [false, Infinity];
    try {
      await read(signal);
      [hasLoaded, state.message] = [true, ''];
      dueAt = Date.now() + MIN_REST + rest(REST_FACTOR);
    } catch (problem) {
      state.message = describe(problem, effect ?? (hasLoaded ? 'This view may be outdated' : 'Not loaded'));
      isWanted = !isFinal(problem);
      dueAt = Date.now() + rest(1);
    }
    state.isOutdated = isWanted;
    show();
  });

  function runIfDue() {
    if (isWanted && Date.now() >= dueAt) load();
  }

  function soon() {
    isWanted = state.isOutdated = true;
    if (Date.now() >= dueAt) load();
    else show();
  }

  loaders.push(state);
  return Object.assign(load, { soon });
}

/**
 * Reads the parts of a view, a few at a time. A failed part does not stop the other parts. Throws its error afterwards, if a retry can help.
 * @template T
 * @param {T[]} parts
 * @param {(part: T) => Promise<any>} read
 */
export async function readEach(parts, read) {
  const queue = [...parts];
  let failed;
  await Promise.all(Array.from({ length: PARALLEL_READS }, async () => {
    while (queue.length > 0) await read(queue.shift()).catch(problem => isFinal(problem) || (failed ??= problem));
  }));
  if (failed) throw failed;
}

function describe(problem, effect) {
  const isRejected = isFinal(problem) || (problem.status >= 400 && problem.status < 500);
  return `${effect}: ${reasonOf(problem).replace(/\.?$/, '.')}${isRejected ? '' : ' Retrying…'}`;
}

function show() {
  const message = loaders.find(state => state.message)?.message ?? '';
  // A screen reader would repeat a message that is inserted again.
  if (failure.textContent !== message) fill(failure, message || undefined);
  delay.hidden = message !== '' || !loaders.some(state => state.isOutdated);
}

onReachable(() => {
  show();
  for (const state of loaders) state.runIfDue();
});
