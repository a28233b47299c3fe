// Buttons that are disabled while the connected member is unavailable or has no leader. The banner gives the reason.
// The editor does not use them: it retries a save until a leader is elected or the user stops it.

import { button } from './dom.js';
import { now, on } from './live.js';

const cannotWrite = () => Boolean(now.lostSince || now.leaderlessSince);

export const writeButton = (text, onclick, props) => button(text, onclick, { ...props, 'data-writes': true, disabled: cannotWrite() });

on('state', () => document.querySelectorAll('[data-writes]').forEach(node => node.toggleAttribute('disabled', cannotWrite())));
