// Keeps a visible page up to date. Elements with data-live are fetched again from the server
// after events and at a regular interval.
const age = document.getElementById('age');
const control = document.getElementById('refresh');
const parts = () => [...document.querySelectorAll('[data-live]')];
let taken = Date.now();
let busy = false;
let problem = '';

// Formats a time in the browser's zone, in a form that Cairn's time fields accept.
function localTime(date) {
  const minutes = -date.getTimezoneOffset();
  const text = new Date(date.getTime() + minutes * 60000).toISOString().slice(0, 19).replace('T', ' ');
  if (minutes === 0) return `${text} UTC`;
  const offset = new Date(Math.abs(minutes) * 60000).toISOString().slice(11, 16);
  return `${text} ${minutes > 0 ? '+' : '-'}${offset}`;
}

// The server renders times in UTC.
function localize(page) {
  for (const time of page.querySelectorAll('time[datetime]')) {
    const date = new Date(time.dateTime);
    if (Number.isNaN(date.getTime())) continue;
    if (time.hasAttribute('data-local')) time.textContent = localTime(date);
    else time.title = localTime(date);
  }
  for (const option of page.querySelectorAll('option[data-time]')) {
    option.textContent = option.textContent.replace(/^.*? UTC/, localTime(new Date(option.dataset.time)));
  }
}
localize(document);

const runningJobs = () => [...document.querySelectorAll('.outcome[data-live]')];

function tell() {
  const seconds = Math.round((Date.now() - taken) / 1000);
  age.textContent = `${localTime(new Date(taken))}, ${seconds} s ago${problem}`;
}

async function refresh() {
  if (busy || document.hidden) return;
  busy = true;
  try {
    // A page that shows a submitted form does not have its job in the address.
    const url = new URL(location.href);
    url.searchParams.delete('job');
    for (const job of runningJobs()) url.searchParams.append('job', job.dataset.job);
    const answer = await fetch(url, { headers: { accept: 'text/html' } });
    if (answer.redirected || !answer.ok) throw new Error(`status ${answer.status}`);
    const page = new DOMParser().parseFromString(await answer.text(), 'text/html');
    localize(page);
    for (const part of parts()) {
      const next = page.getElementById(part.id);
      // Do not replace an element that the user is interacting with.
      const used = part.contains(document.activeElement) || part.querySelector('input:checked, details[open]');
      if (next && !used && next.innerHTML !== part.innerHTML) {
        part.className = next.className;
        part.toggleAttribute('data-live', next.hasAttribute('data-live'));
        part.replaceChildren(...next.childNodes);
      }
    }
    taken = Date.now();
    problem = '';
  } catch {
    problem = '. Cairn is not responding, or you are signed out; reload the page';
  }
  busy = false;
  tell();
}

if (control && parts().length > 0) {
  const choice = control.querySelector('select');
  choice.value = localStorage.getItem('refresh') ?? choice.value;
  choice.addEventListener('change', () => localStorage.setItem('refresh', choice.value));
  control.hidden = false;
  setInterval(() => {
    tell();
    // Refresh more often while a job is running.
    const every = runningJobs().length > 0 ? 1 : Number(choice.value);
    if (every > 0 && Date.now() - taken >= every * 1000) refresh();
  }, 1000);
  document.addEventListener('refresh', refresh);

  // Browsers limit connections per host, so a hidden page holds none.
  let events;
  let soon;
  const follow = () => {
    events?.close();
    events = undefined;
    if (document.hidden) return;
    events = new EventSource('/api/events/stream');
    events.onmessage = () => {
      clearTimeout(soon);
      soon = setTimeout(() => choice.value !== '0' && refresh(), 1000);
    };
  };
  document.addEventListener('visibilitychange', follow);
  addEventListener('pagehide', () => events?.close());
  follow();
}

// Show a job's result once, not on every reload.
const address = new URL(location.href);
if (address.searchParams.has('job') && runningJobs().length === 0) {
  address.searchParams.delete('job');
  history.replaceState(null, '', address);
}

for (const button of document.querySelectorAll('[data-copy]')) {
  button.hidden = !navigator.clipboard;
  const words = button.textContent;
  button.addEventListener('click', async () => {
    await navigator.clipboard.writeText(button.dataset.copy);
    button.textContent = 'Copied';
    setTimeout(() => { button.textContent = words; }, 2000);
  });
}
