// Usage view: a treemap and a table of the children of a prefix. A click opens a child.

import { call } from './api.js';
import { keyOf, number, pathIn, plural, readable, size } from './bytes.js';
import { loader } from './current.js';
import { button, fill, h, link } from './dom.js';
import { touches } from './live.js';

const LIMIT = 60;
/** Width of the treemap divided by its height. Equal to `aspect-ratio` in style.css. */
const RATIO = 2;
/** Tiles below this share of the area are merged, because they would be too small to click. */
const SMALLEST = 0.015;

const bytes = amount => amount.live_bytes + amount.history_bytes;
const percent = share => `${(share * 100).toFixed(1)} %`;

/** `#/usage`, `#/usage/PREFIX` */
export function usage(path) {
  const facts = h('p', { class: 'facts' }, h('span', { class: 'loading' }, 'Counting the keys…'));
  const picture = h('div', { class: 'treemap', role: 'group', 'aria-label': 'Sizes as areas', hidden: true });
  const rows = h('tbody');

  const load = loader(async () => {
    // A scan can take longer than the timeout of other reads.
    const target = `v1/usage?prefix=${path}&limit=${LIMIT}&consistency=serializable`;
    const total = await call('GET', target).catch(problem => {
      if (problem.code !== 'timeout') throw problem;
      return call('GET', `${target}&timeout=30s`);
    });
    const children = total.entries.map(entry => child(entry, path, bytes(total)));
    fill(facts, `${plural(total.keys, 'key')}, ${size(total.live_bytes)} live and ${size(total.history_bytes)} of history at revision ${number(total.revision)}. `,
      total.omitted > 0 && `The table omits ${number(total.omitted)} smaller entries. `, button('Refresh', load, { class: 'quiet' }));
    picture.hidden = children.length === 0;
    fill(picture, tiles(children));
    fill(rows, children.map(row));
  });

  load();
  return {
    title: path ? `Usage of ${readable(path)}` : 'Usage',
    node: [heading(path), facts, picture,
      h('p', { class: 'quiet small' }, 'The area is the size. The hatched part is history, which a compaction frees.'),
      h('div', { class: 'scroll', tabindex: '0', role: 'group', 'aria-label': 'Sizes' }, h('table', {},
        h('thead', {}, h('tr', {}, ['Name', 'Share', 'Live', 'History', 'Keys'].map(title => h('th', { scope: 'col' }, title)))), rows))],
    changed: keys => touches(keys, path) && load.soon(),
  };
}

/** Links to each level above the prefix. As on the server, a level has at least one byte before its slash. */
function heading(path) {
  const levels = [...path.matchAll(/.[^/]*\/?/g)];
  return h('h1', { tabindex: '-1', class: 'crumbs' }, path ? link('Usage', '#/usage', { class: 'home' }) : 'Usage',
    levels.map(level => link(readable(level[0]), `#/usage/${path.slice(0, level.index + level[0].length)}`, { class: 'key' })));
}

function child(entry, parent, total) {
  const prefix = pathIn(entry, 'prefix');
  const [isKey, path] = [prefix === undefined, prefix ?? keyOf(entry)];
  const view = entry.keys > 0 ? 'value' : 'history';
  return { ...entry, name: readable(path.slice(parent.length) || path), href: `#/${isKey ? view : 'usage'}/${path}`, share: bytes(entry) / total };
}

const row = entry => h('tr', {}, h('th', { scope: 'row' }, link(entry.name, entry.href, { class: 'key' })),
  [percent(entry.share), size(entry.live_bytes), size(entry.history_bytes), number(entry.keys)].map(text => h('td', {}, text)));

function tiles(children) {
  const large = children.filter(({ share }) => share >= SMALLEST);
  const rest = 1 - large.reduce((sum, { share }) => sum + share, 0);
  const shares = [...large.map(({ share }) => share), ...(rest > 0.0001 ? [rest] : [])];
  return squarify(shares).map(([left, top, width, height], at) => {
    const entry = large[at];
    const tile = entry
      ? h('a', { href: entry.href, title: `${entry.name}: ${size(bytes(entry))}` }, h('span', { class: 'key' }, entry.name), h('span', { class: 'small' }, size(bytes(entry))))
      : h('div', {}, h('span', {}, 'Smaller entries'), h('span', { class: 'small' }, percent(rest)));
    // The content security policy forbids the attribute `style`, but not these properties.
    Object.assign(tile.style, { left: `${left / RATIO * 100}%`, top: `${top * 100}%`, width: `${width / RATIO * 100}%`, height: `${height * 100}%` });
    tile.style.setProperty('--history', `${entry ? entry.history_bytes / bytes(entry) * 100 : 0}%`);
    return tile;
  });
}

/**
 * Divides a rectangle of RATIO × 1 by the shares, which sum to 1. Returns [left, top, width, height] for each share. A strip along the shorter side
 * takes tiles while that makes its worst tile more square (Bruls, Huizing and van Wijk).
 */
function squarify(shares) {
  const placed = [];
  let [left, top, width, height] = [0, 0, RATIO, 1];
  const areas = shares.map(share => share * RATIO);
  while (areas.length > 0) {
    const side = Math.min(width, height);
    const thickness = count => areas.slice(0, count).reduce((sum, area) => sum + area) / side;
    const worst = count => Math.max(...areas.slice(0, count).map(area => Math.max(area / thickness(count) ** 2, thickness(count) ** 2 / area)));
    let count = 1;
    while (count < areas.length && worst(count + 1) <= worst(count)) count += 1;
    const strip = thickness(count);
    const isColumn = width >= height;
    let offset = 0;
    for (const length of areas.splice(0, count).map(area => area / strip)) {
      placed.push(isColumn ? [left, top + offset, strip, length] : [left + offset, top, length, strip]);
      offset += length;
    }
    if (isColumn) [left, width] = [left + strip, width - strip];
    else [top, height] = [top + strip, height - strip];
  }
  return placed;
}
