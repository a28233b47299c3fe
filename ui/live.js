// Live updates: polls the member's status every two seconds and follows changes with one watch. A hidden tab sends no requests.
// Above 200 changes per second, the watch is closed and the views reload at each poll. While the watch fails, they reload at each new revision.

import { connection, get, lines, pause, probeMembers, status } from './api.js';
import { keyOf } from './bytes.js';

const BUSY = 200;
const CALM = 100;
/** Milliseconds after which a watch is not resumed. */
const MAX_RESUME_AGE = 60000;
/** Milliseconds between requests for the members, from which each view learns of a lost one. */
const MEMBERS_EVERY = 5000;

/** The latest status, and samples of the last five minutes. */
export const now = {
  /** `GET /status` */ status: undefined,
  /** `GET /members` */ cluster: undefined,
  /** Start of the outage in epoch milliseconds, or 0 */ lostSince: 0,
  leaderlessSince: 0,
  /** Entries that each member lacks, by ID */ lag: {},
  /** Error of the last poll */ problem: undefined,
  /** Changes per second */ rate: 0,
  busy: false,
  /** {at, revision, term, leader, rate, lag}, newest last. `rate` and `lag` can be undefined */ samples: [],
};

const listeners = { state: new Set(), change: new Set() };

/** Subscribes to `state` (after each poll) or `change` (a Map from keys to `new`, `put` or `delete`; undefined if any key may have changed). */
export function on(what, listener) {
  listeners[what].add(listener);
  return () => listeners[what].delete(listener);
}

/** Whether the keys of a `change` can include a key with the prefix. */
export const touches = (keys, prefix) => !keys || [...keys.keys()].some(key => key.startsWith(prefix));

const emit = (what, detail) => [...listeners[what]].forEach(listener => listener(detail));

let gathered;
let isEmitting = false;
let pointerAt = 0;
addEventListener('pointermove', () => (pointerAt = Date.now()), { passive: true });

/** Emits changes at most every 300 ms while the tab is visible. Waits up to 2 s while the pointer moves, to keep click targets in place. */
async function emitChanges(keys) {
  if (!isEmitting) gathered = new Map();
  if (!keys) gathered = undefined;
  for (const [key, what] of gathered ? keys : []) gather(gathered, key, what);
  if (isEmitting) return;
  isEmitting = true;
  const start = Date.now();
  do await pause(300);
  while (Date.now() - pointerAt < 300 && Date.now() - start < 2000);
  while (!visible()) await pause(300);
  isEmitting = false;
  emit('change', gathered);
}

/** Coalesces events. A `put` after `new` remains `new`. */
const gather = (keys, key, what) => keys.set(key, keys.get(key) === 'new' && what === 'put' ? 'new' : what);

/** Serializes calls of `load`, so that responses cannot be reordered. Calls during a run cause one more run. */
export function serialized(load) {
  let [isRunning, isWanted] = [false, false];
  return async () => {
    isWanted = true;
    if (isRunning) return;
    isRunning = true;
    while (isWanted) {
      isWanted = false;
      await load();
    }
    isRunning = false;
  };
}

let every = 2000;
let wake = () => {};
/** The samples have a gap, which the member's own samples can fill. */
let lacksSamples = true;

/** Sets the poll interval. An interval below the default also loads the members and the member's samples, starting now. */
export function setPollInterval(ms) {
  every = ms;
  lacksSamples = true;
  if (ms < 2000) wake();
}

const visible = () => document.visibilityState === 'visible';
let membersAt = 0;
let polledRevision;

async function poll() {
  try {
    const wasOld = now.lostSince || connection.stale;
    lacksSamples ||= Date.now() - now.samples.at(-1)?.at > 3 * every;
    const latest = await status(lacksSamples && every < 2000);
    if (latest.samples) adopt(latest.samples);
    now.problem = latest.quarantined ? { code: 'quarantined', message: latest.quarantined } : undefined;
    now.lostSince = now.problem ? now.lostSince || Date.now() : 0;
    now.leaderlessSince = latest.leader ? 0 : now.leaderlessSince || Date.now();
    connection.leaderless = !latest.leader;
    now.status = latest;
    sample(latest);
    if (Date.now() - membersAt > MEMBERS_EVERY || every < 2000 || !latest.leader || now.cluster?.isProbed) {
      now.cluster = await readMembers();
      membersAt = Date.now();
      now.lag = lags(now.cluster);
      const known = Object.values(now.lag).filter(lag => lag !== undefined);
      now.samples.at(-1).lag = known.length ? Math.max(...known) : undefined;
    }
    if (wasOld && !now.lostSince && latest.leader) emitChanges(undefined);
    // A healthy watch receives a progress notification every 10 s.
    if (watching && Date.now() - receivedAt > 30000) restart();
  } catch (problem) {
    now.problem = problem;
    // A member that demands a login is reachable. An error without a code is from a proxy.
    if (problem.status === 401) now.lostSince = 0;
    else if (problem.code === 'unreachable' || problem.status >= 500 || !problem.code) now.lostSince ||= Date.now();
  }
  emit('state');
}

/** Only a leader reports the health of the members. The leader can also fail during the request. */
async function readMembers() {
  if (connection.leaderless) return probeMembers();
  const found = await get('members');
  return found.members.some(member => member.healthy === null) ? probeMembers() : found;
}

/** Reloads the member list at the next poll. */
export const refreshMembers = () => (membersAt = 0);

/** A leader reports no position, or 0, for a member that has not responded in its term. */
function lags({ leader, members }) {
  const head = members.find(member => member.id === leader)?.match_index;
  return Object.fromEntries(members.map(({ id, match_index }) => [id, head && match_index ? Math.max(0, head - match_index) : undefined]));
}

/** Replaces the samples by the member's samples. Only a leader records the lag, so the lag that this tab has seen is kept. */
function adopt(samples) {
  const [end, own] = [Date.now(), now.samples];
  lacksSamples = false;
  now.samples = samples.map(({ age_seconds, lag, ...sample }, index) => {
    const [at, last] = [end - age_seconds * 1000, samples[index - 1]];
    const rate = last && Math.max(0, (sample.revision - last.revision) / (last.age_seconds - age_seconds));
    return { ...sample, at, rate, lag: lag ?? own.find(other => Math.abs(other.at - at) < 1000)?.lag };
  });
}

function sample({ revision, term, leader }) {
  const at = Date.now();
  const last = now.samples.at(-1);
  const isNext = last && at - last.at < 3 * every;
  // A very short interval would exaggerate a single change.
  now.rate = isNext ? Math.max(0, ((revision - last.revision) * 1000) / Math.max(1000, at - last.at)) : 0;
  now.samples.push({ at, revision, term, leader, rate: isNext ? now.rate : undefined });
  while (now.samples[0].at < at - 300000) now.samples.shift();
  if (now.busy ? now.rate < CALM : now.rate > BUSY) {
    now.busy = !now.busy;
    restart();
  }
  if (now.busy || ((watchedRange === undefined || isWatchBroken) && revision !== polledRevision)) emitChanges(undefined);
  polledRevision = revision;
}

let watchedRange = 'prefix=';
let watching;
let isWatchBroken = false;
let seen;
let receivedAt = 0;

/** Sets the watched key range as a query string. Undefined disables the watch. */
export function watch(range) {
  if (range === watchedRange && watching) return;
  if (range !== watchedRange) seen = undefined;
  watchedRange = range;
  restart();
}

function restart() {
  watching?.abort();
  watching = undefined;
  if (!visible() || now.busy || watchedRange === undefined) return;
  watching = new AbortController();
  // After a long pause, reloading the view is cheaper than replaying the events.
  if (Date.now() - receivedAt > MAX_RESUME_AGE && seen !== undefined) resync();
  receivedAt = Date.now();
  listen(watching.signal);
}

/** Runs the watch and resumes it after each interruption. */
async function listen(signal) {
  while (!signal.aborted) {
    try {
      const headers = seen === undefined ? {} : { 'Last-Event-ID': String(seen) };
      for await (const messages of lines(`v1/watch?${watchedRange}&keys_only=true`, { headers, signal })) receive(messages);
    } catch (problem) {
      if (signal.aborted) return;
      // The watch can have missed a revision that a poll has already seen.
      if (!isWatchBroken) polledRevision = undefined;
      isWatchBroken = true;
      if (problem.status === 401 || problem.status === 403) return (watching = undefined);
      if (problem.code === 'compacted' || problem.code === 'future_revision') resync();
    }
    await pause(1000);
  }
}

/** Discards the resume position and reloads the views. */
function resync() {
  seen = undefined;
  emitChanges(undefined);
}

function receive(messages) {
  const keys = new Map();
  receivedAt = Date.now();
  for (const message of messages.map(line => JSON.parse(line))) {
    if (message.type === 'error') return resync();
    isWatchBroken = false;
    // Data that was read before the watch started may be stale.
    if (seen === undefined && message.revision > connection.oldest) emitChanges(undefined);
    seen = message.revision;
    for (const event of message.events ?? []) gather(keys, keyOf(event.kv), event.kv.version === 1 ? 'new' : event.type);
  }
  if (keys.size) emitChanges(keys);
}

async function run() {
  for (;;) {
    if (visible()) await poll();
    const soon = now.lostSince || now.leaderlessSince;
    await Promise.race([pause(soon ? Math.min(every, 700) : every), new Promise(resolve => (wake = () => resolve(undefined)))]);
  }
}

/** Starts the live updates. Call once. */
export function start() {
  document.addEventListener('visibilitychange', restart);
  run();
}
