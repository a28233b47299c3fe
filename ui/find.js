// Search view: a prefix query, and a substring scan of all readable keys and optionally their values.

import { prefixesIn, scopeNote } from './account.js';
import { get, lines } from './api.js';
import { bytesOf, decode, keyOf, number, plural, readable, typedPath } from './bytes.js';
import { announce, button, fill, h, link } from './dom.js';
import { preview } from './kv.js';

const MAX_FOUND = 200;

/** `#/find/TEXT` */
export function find(path) {
  const text = decode(bytesOf(path)) ?? readable(path);
  const first = h('ul', { class: 'found' });
  const found = h('ul', { class: 'found' });
  const progress = h('p', { class: 'small' });
  const values = h('input', { type: 'checkbox', checked: Boolean(history.state?.withValues), onchange: toggleValues });
  let scan;

  async function searchPrefix() {
    try {
      const pages = await Promise.all(prefixesIn(path).map(prefix => get(`v1/kv?prefix=${prefix}&keys_only=true&limit=20`)));
      const [kvs, count] = [pages.flatMap(page => page.kvs), pages.reduce((sum, page) => sum + page.count, 0)];
      fill(first, kvs.map(kv => row(kv)), count > kvs.length && h('li', {}, link(`All ${number(count)} keys`, `#/folder/${path}`)),
        !kvs.length && h('li', { class: 'quiet' }, 'No matches. For a deleted key, see the ', link('history', `#/history/${path}`), '.'));
    } catch (problem) {
      fill(first, h('li', { class: 'error' }, problem.message));
    }
  }

  async function search() {
    scan?.abort();
    scan = new AbortController();
    const { signal } = scan;
    const stop = button('Stop', () => scan.abort());
    // Parse only lines that contain the JSON-escaped search text.
    const needle = text.toLowerCase();
    const inJson = JSON.stringify(needle).slice(1, -1);
    let [scanned, matches, last] = [0, 0, ''];
    let binary = 0;
    const omissions = () => [
      matches > MAX_FOUND && `Only the first ${MAX_FOUND} matches are shown: enter a longer text. `,
      binary > 0 && `Skipped the binary names or values of ${plural(binary, 'key')}. `,
    ];
    const report = (how, ...more) => fill(progress, `${how} ${number(scanned)} keys, ${number(matches)} found${last && `, up to “${last}”`}. `,
      omissions(), ...more);
    fill(found);
    try {
      for await (const batch of readableKeys(values.checked, signal)) {
        for (const line of batch) {
          if (line.startsWith('{"end"')) last = '';
          else scanned++;
          if (line.includes('_base64":')) binary++;
          if (!line.toLowerCase().includes(inJson)) continue;
          const kv = JSON.parse(line);
          if (kv.end || !isIn(kv, needle)) continue;
          if (++matches <= MAX_FOUND) found.append(row(kv));
        }
        if (batch.length && !batch.at(-1).startsWith('{"end"')) last = readable(keyOf(JSON.parse(batch.at(-1))));
        report('Searching:', stop);
        if (matches > MAX_FOUND) scan.abort();
      }
      report('Searched all');
    } catch (problem) {
      if (!signal.aborted) return fill(progress, h('span', { class: 'error' }, `The results are incomplete: ${problem.message}`));
      if (signal === scan.signal) report('Stopped after');
    }
    announce(progress.textContent);
  }

  /** The history entry stores the option, so that the button Back repeats the same search. */
  function toggleValues() {
    history.replaceState({ ...history.state, withValues: values.checked }, '');
    search();
  }

  function refresh() {
    fill(first);
    searchPrefix();
    if (text) search();
  }

  refresh();
  return {
    title: `Search ${text}`,
    node: [h('h1', { tabindex: '-1' }, 'Search ', h('span', { class: 'key' }, readable(path))),
      scopeNote('') && h('p', { class: 'notice' }, scopeNote('')),
      h('h2', {}, 'Prefix matches'), first, h('h2', {}, 'Substring matches'), h('label', { class: 'inline' }, values, ' Include values'), progress, found],
    refresh,
    close: () => scan?.abort(),
  };
}

async function* readableKeys(withValues, signal) {
  for (const prefix of prefixesIn('')) {
    let last = '';
    for await (const batch of lines(`v1/kv?prefix=${prefix}&keys_only=${!withValues}`, { signal })) {
      last = batch.at(-1) ?? last;
      yield batch;
    }
    if (!last.startsWith('{"end"')) throw new Error('the response was aborted. Reload the page to retry.');
  }
}

const isIn = (kv, needle) => (kv.key ?? '').toLowerCase().includes(needle) || (kv.value ?? '').toLowerCase().includes(needle);

function row(kv) {
  const key = keyOf(kv);
  return h('li', {}, link(readable(key), `#/value/${key}`, { class: 'key' }), kv.value && h('span', { class: 'mono preview quiet' }, preview(kv)));
}

/** Creates the search box of the page header. It calls `repeat` if the search is already shown. */
export function findBox(repeat) {
  const input = h('input', { type: 'search', placeholder: 'Search', 'aria-label': 'Search keys', autocomplete: 'off', spellcheck: 'false', maxlength: '1000' });
  const go = event => {
    event.preventDefault();
    if (!input.value) return;
    // Pasted text often has outer spaces. A key with such spaces still matches.
    const hash = `#/find/${typedPath(input.value.trim() || input.value)}`;
    if (hash === location.hash) repeat();
    else location.hash = hash;
  };
  return h('form', { role: 'search', class: 'find', onsubmit: go }, input);
}
