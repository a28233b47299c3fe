// Measures load time and memory of the web UI with a million keys. The results have no pass threshold.

import { open } from './helpers.mjs';
import { pause, startAlone } from './members.mjs';

const KEYS = 1e6;
const BATCH = 125;
const WRITERS = 16;
const LOADS = 9;
/** Writes per second during the memory measurement. */
const RATE = 20;

const padded = n => String(n).padStart(6, '0');
/** Half of the keys are at the top level, and half are in 1,000 folders. */
const keyOf = n => (n % 2 ? `user-${padded(n)}` : `tree/${padded(n % 2000)}/${padded(n)}`);

async function fill(member) {
  let next = 0;
  const write = async () => {
    while (next < KEYS) {
      const from = next;
      next += BATCH;
      const then = Array.from({ length: BATCH }, (_, at) => ({ put: { key: keyOf(from + at), value: `value of ${from + at}` } }));
      const response = await fetch(`${member.url}/v1/txn`, { method: 'POST', body: JSON.stringify({ compare: [], then }) });
      if (!response.ok) throw new Error(await response.text());
    }
  };
  await Promise.all(Array.from({ length: WRITERS }, write));
}

/** Puts, new keys and deletions, until `end`. */
async function keepWriting(member, end) {
  let count = 0;
  for (const start = Date.now(); Date.now() < end; count++) {
    const key = `tree/000000/${['new', padded(Math.floor(Math.random() * 500) * 2000), `new-${count}`][count % 3]}`;
    await fetch(`${member.url}/v1/kv/${key}`, count % 3 ? { method: 'PUT', body: `at ${count}` } : { method: 'DELETE' });
    await pause(start + (count * 1000) / RATE - Date.now());
  }
  return count;
}

const median = times => times.sort((a, b) => a - b)[Math.floor(times.length / 2)];
const summary = times => `${Math.round(median(times))} ms (median of ${times.length}), ${Math.round(times.at(-1))} ms (maximum)`;

export async function figures({ openWindow, binary, minutes }) {
  const member = await startAlone(binary, 'log.level=warn');
  try {
    await fill(member);
    const lists = [];
    const folders = [];
    for (let n = 0; n < LOADS; n++) {
      const { context, page } = await openWindow();
      await page.addInitScript(() => {
        const seen = () => document.querySelector('.tree li') && (window.firstRowAt ??= performance.now());
        new MutationObserver(seen).observe(document, { childList: true, subtree: true });
      });
      await open(page, member, '');
      await page.waitForFunction(() => window.firstRowAt);
      lists.push(await page.evaluate(() => window.firstRowAt));
      const folder = page.getByRole('button', { name: 'tree/', exact: true });
      folders.push(await folder.evaluate(async row => {
        const start = performance.now();
        row.click();
        while (!row.parentElement.querySelector('li')) await new Promise(requestAnimationFrame);
        return performance.now() - start;
      }));
      await context.close();
    }
    console.log(`first list of ${KEYS.toLocaleString('en')} keys, nothing cached: ${summary(lists)} (goal: 300 ms)`);
    console.log(`a folder with half of the keys: ${summary(folders)}`);

    const { context, page, wrong } = await openWindow();
    const devtools = await context.newCDPSession(page);
    await devtools.send('Performance.enable');
    await open(page, member, '');
    for (const name of ['tree/', '000000/']) await page.getByRole('button', { name, exact: true }).click();
    const writing = keepWriting(member, Date.now() + minutes * 60000);
    let [most, isOver] = [{ JSHeapUsedSize: 0 }, false];
    writing.finally(() => (isOver = true));
    while (!isOver) {
      const { metrics } = await devtools.send('Performance.getMetrics');
      const now = Object.fromEntries(metrics.map(({ name, value }) => [name, value]));
      if (now.JSHeapUsedSize > most.JSHeapUsedSize) most = now;
      await pause(2000);
    }
    const rows = await page.locator('.tree li').count();
    console.log(`${minutes} minutes of watching, ${await writing} changes: at most ${(most.JSHeapUsedSize / 1e6).toFixed(1)} MB (goal: 50 MB), ${most.Nodes} nodes; ${rows} rows at the end`);
    if (wrong.length) throw new Error(wrong.join('\n'));
    await context.close();
  } finally {
    await member.stop();
  }
}
