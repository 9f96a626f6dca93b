// Keeps a page current, or says at its top that it is not.
//
// Elements with data-live are fetched again, after events and at an interval, and Idiomorph updates
// them in place. Elements with data-dated are updated only along with those.

// Content that is older than this counts as out of date.
const OLD_MS = 45_000;
// A request without a response for this long means that Cairn is not responding.
const SLOW_MS = 8_000;
const TIMEOUT_MS = 60_000;
// After a request, the next one waits this many times as long, which bounds the load of a page.
const PAUSE_FACTOR = 5;
// The interval at which a page without live elements checks that Cairn is still there.
const CHECK_MS = 5_000;

const banner = document.getElementById('stale');
const age = document.getElementById('age');
const control = document.getElementById('refresh');
const choice = control?.querySelector('select');
const all = (selector, root = document) => [...root.querySelectorAll(selector)];
const runningJobs = () => all('.outcome[data-live]');
const isLive = () => all('[data-live]').length > 0;

// The time of the content, and the start and the end of the last request.
let taken = Date.now();
let started = taken;
let ended = taken;
let busy = false;
let hasNews = false;
let problem = '';

// Formats a time in the browser's zone, in a form that Cairn's time fields accept.
function localTime(date) {
  const minutes = -date.getTimezoneOffset();
  const text = new Date(date.getTime() + minutes * 60000).toISOString().slice(0, 19).replace('T', ' ');
  if (minutes === 0) return `${text} UTC`;
  const offset = new Date(Math.abs(minutes) * 60000).toISOString().slice(11, 16);
  return `${text} ${minutes > 0 ? '+' : '-'}${offset}`;
}

// Adds what the server cannot render: local times, and the buttons that copy.
function enhance(page) {
  for (const time of all('time[datetime]', page)) {
    const date = new Date(time.dateTime);
    if (Number.isNaN(date.getTime())) continue;
    if (time.hasAttribute('data-local')) time.textContent = localTime(date);
    else time.title = localTime(date);
  }
  for (const option of all('option[data-time]', page)) {
    option.textContent = option.textContent.replace(/^.*? UTC/, localTime(new Date(option.dataset.time)));
  }
  for (const button of all('[data-copy]', page)) button.hidden = !navigator.clipboard;
}

// Updates the parts of this page from `page`, and keeps what the user has done in them.
function update(page) {
  enhance(page);
  const boxes = () => all('tr input[type=checkbox]');
  const ticked = new Set(boxes().filter((box) => box.checked).map((box) => box.value));
  const callbacks = {
    beforeAttributeUpdated: (name) => name !== 'open',
    // An edited form also keeps the values with which it was loaded.
    beforeNodeMorphed: (node) => !(node instanceof HTMLFormElement && node.querySelector('[data-edited]')),
  };

  for (const part of all('[data-live], [data-dated]')) {
    const next = page.getElementById(part.id);
    if (!next) throw new Error('The page has changed.');
    Idiomorph.morph(part, document.adoptNode(next), { callbacks });
  }
  for (const box of boxes()) box.checked = ticked.has(box.value);
  document.dispatchEvent(new Event('updated'));
}

// Returns the text at `url`, or fails with a sentence for the banner.
async function load(url, accept) {
  let response;
  let text;
  try {
    response = await fetch(url, { headers: { accept }, signal: AbortSignal.timeout(TIMEOUT_MS) });
    text = await response.text();
  } catch {
    throw new Error('Cairn is not responding.');
  }

  if (response.status === 401 || new URL(response.url).pathname === '/sign-in') throw new Error('You are signed out.');
  if (response.status === 404) throw new Error('This no longer exists.');
  if (!response.ok) throw new Error(`Cairn cannot update this page (status ${response.status}).`);
  return text;
}

// Returns the URL of this page, with the jobs that are still running.
function pageUrl() {
  const url = new URL(location.href);
  url.searchParams.delete('job');
  for (const job of runningJobs()) url.searchParams.append('job', job.dataset.job);
  return url;
}

const isPaused = () => choice.value === '0' && runningJobs().length === 0;

async function refresh() {
  busy = true;
  hasNews = false;
  started = Date.now();
  try {
    if (isLive() && !isPaused()) {
      update(new DOMParser().parseFromString(await load(pageUrl(), 'text/html'), 'text/html'));
      taken = started;
    } else {
      await load('/api/version', 'application/json');
    }
    problem = '';
  } catch (error) {
    problem = error.message;
  }
  ended = Date.now();
  busy = false;
  showAge();
}

// Shows the age of the content in the footer and, if that cannot be relied on, at the top.
function showAge() {
  const now = Date.now();
  const time = localTime(new Date(taken));
  age.textContent = `${time}, ${Math.round((now - taken) / 1000)} s ago`;

  const cause = problem || (busy && now - started > SLOW_MS ? 'Cairn is not responding.' : '');
  const isOld = now - taken > OLD_MS && all('[data-live], [data-dated]').length > 0;
  const isStale = cause !== '' || isOld;
  const text = `${cause} This page shows the state of ${time}, which may no longer be true.`.trim();
  // A screen reader announces each assignment.
  if (isStale && banner.firstChild.textContent !== text) banner.firstChild.textContent = text;
  banner.hidden = !isStale;
  banner.className = cause ? 'bad' : '';
  document.body.classList.toggle('stale', isStale);
}

// Returns how long to wait after the last request.
function interval() {
  const pause = (ended - started) * PAUSE_FACTOR;
  if (runningJobs().length > 0 || hasNews) return Math.min(pause, CHECK_MS);
  if (problem || !isLive() || isPaused()) return CHECK_MS;
  return Math.max(Number(choice.value) * 1000, pause);
}

function tick() {
  if (document.hidden) return;
  if (!busy && Date.now() - ended >= interval()) refresh();
  showAge();
}

// Browsers limit connections per host, so a hidden page holds none.
let events;
function followEvents() {
  events?.close();
  if (document.hidden || !isLive()) return;
  events = new EventSource('/api/events/stream');
  // The stream also breaks when the daemon stops.
  events.onmessage = events.onerror = () => { hasNews = true; };
}

enhance(document);
if (banner) {
  choice.value = localStorage.getItem('refresh') ?? choice.value;
  choice.addEventListener('change', () => localStorage.setItem('refresh', choice.value));
  control.hidden = !isLive();

  setInterval(tick, 1000);
  followEvents();
  document.addEventListener('refresh', () => { hasNews = true; });
  document.addEventListener('visibilitychange', () => {
    hasNews = true;
    followEvents();
    tick();
  });
  addEventListener('pagehide', () => events?.close());
}

// Show a job's result once, not on every reload.
const address = new URL(location.href);
if (address.searchParams.has('job') && runningJobs().length === 0) {
  address.searchParams.delete('job');
  history.replaceState(null, '', address);
}

document.addEventListener('input', (event) => {
  event.target.form?.querySelector('[name=loaded]')?.toggleAttribute('data-edited', true);
});

document.addEventListener('click', async (event) => {
  const button = event.target.closest('[data-copy]');
  if (!button || button.textContent === 'Copied') return;
  await navigator.clipboard.writeText(button.dataset.copy);
  const label = button.textContent;
  button.textContent = 'Copied';
  setTimeout(() => { button.textContent = label; }, 2000);
});
