// Chart and table of the last five minutes.

import { number } from './bytes.js';
import { fill, h } from './dom.js';
import { now } from './live.js';

const [HEIGHT, MARGIN, SPAN] = [150, 42, 300000];
const short = new Intl.NumberFormat('en', { notation: 'compact' });
const STEP = 15000;
const reducedMotion = matchMedia('(prefers-reduced-motion: reduce)');

/** Renders the samples into `node`. If the user prefers reduced motion, only the table is shown. */
export function showMinutes(node) {
  if (!node.firstChild) {
    fill(node, h('div'), h('details', { open: reducedMotion.matches }, h('summary', {}, 'Table'), h('div', { class: 'scroll', tabindex: '0', role: 'group', 'aria-label': 'Table of the last five minutes' })));
  }
  const [graph, details] = node.children;
  if (!reducedMotion.matches) fill(graph, draw(Math.max(280, node.clientWidth)));
  if (details.open) fill(details.lastChild, table());
}

/** Returns the smallest of 10, 20, 50, 100, … that is at least `value`. */
function scaleFor(value) {
  const unit = 10 ** Math.floor(Math.log10(Math.max(10, value)));
  return [1, 2, 5, 10].map(step => step * unit).find(scale => scale >= value);
}

function draw(width) {
  const end = Date.now();
  const { samples } = now;
  // The chart of a member that has just started is not mostly empty.
  const minutes = Math.min(SPAN / 60000, Math.max(1, Math.ceil((end - samples[0].at) / 60000)));
  const [left, right, top, bottom] = [MARGIN, width - MARGIN, 26, HEIGHT - 24];
  const x = at => Math.max(left, right - ((end - at) / (minutes * 60000)) * (right - left));
  const y = share => bottom - share * (bottom - top);
  const text = (content, at, height, anchor) => h('text', { x: at, y: height, 'text-anchor': anchor }, content);
  const [rate, lag] = ['rate', 'lag'].map(name => Math.max(0, ...samples.map(sample => sample[name] ?? 0)));
  const [rateScale, lagScale] = [rate, lag].map(scaleFor);
  // Unknown values interrupt the line.
  const line = (name, scale) => h('path', { class: name, d: samples.map((sample, at) => sample[name] === undefined ? ''
    : `${samples[at - 1]?.[name] === undefined ? 'M' : 'L'}${x(sample.at).toFixed(1)},${y(sample[name] / scale).toFixed(1)}`).join('') });
  const ticks = minutes === 1 ? [60, 30, 0] : Array.from({ length: minutes + 1 }, (_, at) => at * 60);
  const elections = samples.filter((sample, at) => at > 0 && sample.term !== samples[at - 1].term);
  const label = `Changes per second, at most ${number(Math.round(rate))}; lag in entries, at most ${number(lag)}; ${elections.length} elections.`;
  return [h('svg', { viewBox: `0 0 ${width} ${HEIGHT}`, role: 'img', 'aria-label': label },
    text('changes/s', 6, 14, 'start'), text('lag', width - 6, 14, 'end'),
    [0, 0.5, 1].map(share => [h('line', { class: 'grid', x1: left, x2: right, y1: y(share), y2: y(share) }),
      text(short.format(share * rateScale), left - 6, y(share) + 4, 'end'), text(short.format(share * lagScale), right + 6, y(share) + 4, 'start')]),
    ticks.map(seconds => text(seconds === 0 ? 'now' : minutes === 1 ? `−${seconds} s` : `−${seconds / 60} min`, x(end - seconds * 1000), HEIGHT - 7, 'middle')),
    elections.map(({ at }) => h('line', { class: 'election', x1: x(at), x2: x(at), y1: top, y2: bottom })),
    line('lag', lagScale), line('rate', rateScale)),
  h('p', { class: 'legend small' }, h('span', { class: 'rate' }, 'changes per second'), ' ', h('span', { class: 'lag' }, 'maximum lag in entries'), ' ', h('span', { class: 'election' }, 'election'))];
}

function table() {
  const rows = [];
  const end = Date.now();
  for (let at = 0; at < SPAN; at += STEP) {
    const within = now.samples.filter(sample => sample.at <= end - at && sample.at > end - at - STEP);
    if (!within.length) continue;
    const average = within.reduce((sum, sample) => sum + (sample.rate ?? 0), 0) / within.length;
    const lags = within.flatMap(sample => sample.lag ?? []);
    const { leader, term } = within.at(-1);
    rows.push(h('tr', {}, h('th', { scope: 'row' }, at === 0 ? 'now' : `${at / 1000} s ago`),
      [number(Math.round(average)), lags.length ? number(Math.max(...lags)) : '–', leader || 'none', term].map(cell => h('td', {}, cell))));
  }
  return h('table', {}, h('thead', {}, h('tr', {}, ['Time', 'Changes per second', 'Maximum lag', 'Leader', 'Term'].map(title => h('th', { scope: 'col' }, title)))), h('tbody', {}, rows));
}
