// Search view: a prefix query, and a substring scan of all readable keys and optionally their values.

import { prefixesIn, scopeNote } from './account.js';
import { get, lines } from './api.js';
import { bytesOf, decode, keyOf, number, plural, readable, typedPath } from './bytes.js';
import { loader } from './current.js';
import { announce, button, fill, h, link } from './dom.js';
import { preview } from './kv.js';
import { touches } from './live.js';

const MAX_FOUND = 200;

/** `#/find/TEXT` */
export function find(path) {
  const text = decode(bytesOf(path)) ?? readable(path);
  const first = h('ul', { class: 'found' });
  const found = h('ul', { class: 'found' });
  const progress = h('p', { class: 'small' });
  const values = h('input', { type: 'checkbox', checked: Boolean(history.state?.withValues), onchange: toggleValues });
  const needle = folded(text);
  let scan;
  /** The user has stopped the scan, so a change does not repeat it. */
  let isStopped = false;

  const searchPrefix = loader(async () => {
    const pages = await Promise.all(prefixesIn(path).map(prefix => get(`v1/kv?prefix=${prefix}&keys_only=true&limit=20`)));
    const [kvs, count] = [pages.flatMap(page => page.kvs), pages.reduce((sum, page) => sum + page.count, 0)];
    fill(first, kvs.map(kv => row(kv)), count > kvs.length && h('li', {}, link(`All ${number(count)} keys`, `#/folder/${path}`)),
      !kvs.length && h('li', { class: 'quiet' }, 'No matches. For a deleted key, see the ', link('history', `#/history/${path}`), '.'));
  });

  const stop = button('Stop', () => {
    isStopped = true;
    scan.abort();
  });

  const search = loader(async closed => {
    if (!text || isStopped) return;
    scan = new AbortController();
    const signal = AbortSignal.any([scan.signal, closed]);
    // Parse only lines that contain the JSON-escaped search text.
    const inJson = JSON.stringify(needle).slice(1, -1);
    // An update keeps the previous results until its own results are complete.
    const list = found.firstChild ? h('ul') : found;
    let [scanned, matches, last] = [0, 0, ''];
    let binary = 0;
    const omissions = () => [
      matches > MAX_FOUND && `Only the first ${MAX_FOUND} matches are shown: enter a longer text. `,
      binary > 0 && `Skipped the binary names or values of ${plural(binary, 'key')}. `,
    ];
    const report = (how, ...more) => fill(progress, `${how} ${number(scanned)} keys, ${number(matches)} found${last && `, up to “${last}”`}. `,
      omissions(), ...more);
    try {
      for await (const batch of readableKeys(values.checked, signal)) {
        for (const line of batch) {
          if (line.startsWith('{"end"')) last = '';
          else scanned++;
          if (line.includes('_base64":')) binary++;
          if (!folded(line).includes(inJson)) continue;
          const kv = JSON.parse(line);
          if (kv.end || !isIn(kv, needle)) continue;
          if (++matches <= MAX_FOUND) list.append(row(kv));
        }
        if (batch.length && !batch.at(-1).startsWith('{"end"')) last = readable(keyOf(JSON.parse(batch.at(-1))));
        report('Searching:', stop);
        if (matches > MAX_FOUND) scan.abort();
      }
      report('Searched all');
    } catch (problem) {
      fill(progress);
      if (!signal.aborted) throw problem;
      if (!isStopped && matches <= MAX_FOUND) return;
      report('Stopped after', isStopped && 'These results are not updated.');
    }
    if (list === found) announce(progress.textContent);
    else fill(found, [...list.children]);
  }, 'The results are incomplete');

  /** The history entry stores the option, so that the button Back repeats the same search. */
  function toggleValues() {
    history.replaceState({ ...history.state, withValues: values.checked }, '');
    refresh();
  }

  function refresh() {
    isStopped = false;
    scan?.abort();
    searchPrefix();
    search();
  }

  function changed(keys) {
    if (touches(keys, path)) searchPrefix();
    const isAffected = ([key, what]) => values.checked || (what !== 'put' && isIn({ key: decode(bytesOf(key)) }, needle));
    if (!isStopped && (!keys || [...keys].some(isAffected))) search.soon();
  }

  refresh();
  return {
    title: `Search ${text}`,
    node: [h('h1', { tabindex: '-1' }, 'Search ', h('span', { class: 'key' }, readable(path))),
      scopeNote('') && h('p', { class: 'notice' }, scopeNote('')),
      h('h2', {}, 'Prefix matches'), first, h('h2', {}, 'Substring matches'), h('label', { class: 'inline' }, values, ' Include values'), progress, found],
    refresh,
    changed,
  };
}

async function* readableKeys(withValues, signal) {
  for (const prefix of prefixesIn('')) {
    let last = '';
    for await (const batch of lines(`v1/kv?prefix=${prefix}&keys_only=${!withValues}`, { signal })) {
      last = batch.at(-1) ?? last;
      yield batch;
    }
    if (!last.startsWith('{"end"')) throw new Error('the response was aborted.');
  }
}

/** A search ignores the case, and the Unicode form of an accent. */
const folded = text => text.toLowerCase().normalize();
const isIn = (kv, needle) => folded(kv.key ?? '').includes(needle) || folded(kv.value ?? '').includes(needle);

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
