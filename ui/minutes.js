// Chart and table of the last five minutes.

import { number } from './bytes.js';
import { fill, h } from './dom.js';
import { now } from './live.js';

const [WIDTH, HEIGHT, SPAN] = [600, 120, 300000];
const STEP = 15000;
const reducedMotion = matchMedia('(prefers-reduced-motion: reduce)');

/** Renders the samples into `node`. If the user prefers reduced motion, only the table is shown. */
export function showMinutes(node) {
  if (!node.firstChild) {
    fill(node, h('div'), h('details', { open: reducedMotion.matches }, h('summary', {}, 'Table'), h('div', { class: 'scroll', tabindex: '0', role: 'group', 'aria-label': 'Table of the last five minutes' })));
  }
  const [graph, details] = node.children;
  if (!reducedMotion.matches) fill(graph, draw());
  if (details.open) fill(details.lastChild, table());
}

const lagOf = sample => Math.max(0, ...Object.values(sample.lag).map(lag => lag ?? 0));

function draw() {
  const end = Date.now();
  const samples = now.samples.filter(sample => sample.at > end - SPAN);
  const x = at => (WIDTH * (1 - (end - at) / SPAN)).toFixed(1);
  const line = (of, most, kind) => h('polyline', { class: kind, points: samples.map(sample => `${x(sample.at)},${(HEIGHT - 2 - (of(sample) / most) * (HEIGHT - 14)).toFixed(1)}`).join(' ') });
  const [rate, lag] = [sample => sample.rate, lagOf].map(of => Math.max(10, ...samples.map(of)));
  const elections = samples.filter((sample, at) => at > 0 && sample.term !== samples[at - 1].term);
  const label = `Changes per second, at most ${number(Math.round(rate))}; lag in entries, at most ${number(lag)}; ${elections.length} elections.`;
  return [h('svg', { viewBox: `0 0 ${WIDTH} ${HEIGHT}`, role: 'img', 'aria-label': label },
    elections.map(({ at, term }) => [h('line', { class: 'election', x1: x(at), x2: x(at), y1: 0, y2: HEIGHT }), h('text', { x: x(at), y: 10, dx: 3 }, `term ${term}`)]),
    line(lagOf, lag, 'lag'), line(sample => sample.rate, rate, 'rate')),
  h('p', { class: 'legend small' }, h('span', { class: 'rate' }, `changes per second (scale: 0 to ${number(Math.round(rate))})`), ' ', h('span', { class: 'lag' }, `maximum lag in entries (scale: 0 to ${number(lag)})`), ' ', h('span', { class: 'election' }, 'elections'))];
}

function table() {
  const rows = [];
  const end = Date.now();
  for (let at = 0; at < SPAN; at += STEP) {
    const within = now.samples.filter(sample => sample.at <= end - at && sample.at > end - at - STEP);
    if (!within.length) continue;
    const average = within.reduce((sum, sample) => sum + sample.rate, 0) / within.length;
    const { leader, term } = within.at(-1);
    rows.push(h('tr', {}, h('th', { scope: 'row' }, at === 0 ? 'now' : `${at / 1000} s ago`),
      [number(Math.round(average)), number(Math.max(...within.map(lagOf))), leader || 'none', term].map(cell => h('td', {}, cell))));
  }
  return h('table', {}, h('thead', {}, h('tr', {}, ['Time', 'Changes per second', 'Maximum lag', 'Leader', 'Term'].map(title => h('th', { scope: 'col' }, title)))), h('tbody', {}, rows));
}
