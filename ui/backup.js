// The backup section of the cluster view: status of the continuous backup, and the download of a snapshot.

import { connection, stream } from './api.js';
import { hasRole } from './account.js';
import { duration, number, plural, size } from './bytes.js';
import { button, download, fact, fill, h, notify } from './dom.js';

const progress = h('span', { role: 'status' });
const start = button('Download snapshot', save);
/** Shared by all instances of the view, so that a download continues in other views. */
const controls = h('div', { class: 'actions' }, start, progress);

/** Whether `GET /status` reports that changes are not saved, or cannot be restored. */
export const backupFails = status => Boolean(status?.backup?.error || status?.backup?.verification_error);

/** Returns the section, and a function that updates it from `GET /status`. */
export function backupSection() {
  const facts = h('dl', { class: 'own' });
  return { node: [h('h2', {}, 'Backup'), facts, hasRole('backup') && controls], show: status => fill(facts, describe(status.backup)) };
}

/** Only the uploader knows the time at risk. */
function describe(backup) {
  if (!backup) return fact('Continuous backup', ['not configured (', h('code', {}, 'backup.url'), ')']);
  const risk = backup.seconds_at_risk === null ? 'uploaded by another member' : `${duration(Math.round(backup.seconds_at_risk))} at risk`;
  const verified = backup.verified_revision === null ? 'none' : `revision ${number(backup.verified_revision)}, ${duration(backup.verified_age_seconds)} ago`;
  const failed = (name, text) => text && fact(name, h('span', { class: 'error' }, text));
  return [fact('Continuous backup', backup.revision === null ? 'no full backup yet' : `to revision ${number(backup.revision)}, ${risk}`), fact('Last verified', verified),
    failed('Verification failed', backup.verification_error), failed('Backup error', backup.error), failed('Retention error', backup.retention_error),
    failed('Gaps', backup.gaps > 0 && plural(backup.gaps, 'gap'))];
}

/** A link cannot send the token. The file is offered only if it is complete. */
async function save() {
  const cancelled = new AbortController();
  const received = h('span', { 'aria-hidden': 'true' });
  start.disabled = true;
  fill(progress, 'Downloading… ', received, ' ', button('Cancel', () => cancelled.abort(), { class: 'quiet' }));
  try {
    // During quorum loss, the member's own state may be the last copy of the data.
    const isLocal = connection.leaderless;
    const response = await stream(`v1/snapshot${isLocal ? '?consistency=serializable' : ''}`, { signal: cancelled.signal });
    const estimate = Number(response.headers.get('Metcd-Snapshot-Bytes-Estimate'));
    let bytes = 0;
    const counter = new TransformStream({
      transform(chunk, output) {
        bytes += chunk.length;
        received.textContent = `${size(bytes)} of about ${size(Math.max(bytes, estimate))}`;
        output.enqueue(chunk);
      },
    });
    const name = `metcd-${response.headers.get('Metcd-Revision')}.snapshot`;
    download(await new Response(response.body.pipeThrough(counter)).blob(), name);
    fill(progress, `Saved ${name} (${size(bytes)}). It contains all keys and password hashes.`, isLocal && ' The member had no leader, so recent writes may be missing.');
  } catch (problem) {
    const reason = problem.status === undefined ? 'the transfer was interrupted, or the browser has too little space. Retry, or run metcd snapshot save.' : problem.message;
    fill(progress, !cancelled.signal.aborted && h('span', { class: 'error' }, `No snapshot was saved: ${reason}`));
    if (!cancelled.signal.aborted && !controls.isConnected) notify(progress.textContent);
  }
  start.disabled = false;
}
