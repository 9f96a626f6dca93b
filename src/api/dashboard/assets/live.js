// Keeps a visible page up to date. Elements with data-live are fetched again from the server
// after events and at a regular interval.
const age = document.getElementById('age');
const control = document.getElementById('refresh');
const parts = () => [...document.querySelectorAll('[data-live]')];
let taken = Date.now();
let busy = false;
let problem = '';

function tell() {
  const seconds = Math.round((Date.now() - taken) / 1000);
  const time = new Date(taken).toISOString().slice(0, 19).replace('T', ' ');
  age.textContent = `${time} UTC, ${seconds} s ago${problem}`;
}

async function refresh() {
  if (busy || document.hidden) return;
  busy = true;
  try {
    const answer = await fetch(location.href, { headers: { accept: 'text/html' } });
    if (answer.redirected || !answer.ok) throw new Error(`status ${answer.status}`);
    const page = new DOMParser().parseFromString(await answer.text(), 'text/html');
    for (const part of parts()) {
      const next = page.getElementById(part.id);
      // Do not replace an element that the user is interacting with.
      const used = part.contains(document.activeElement) || part.querySelector('input:checked, details[open]');
      if (next && !used && next.innerHTML !== part.innerHTML) {
        part.className = next.className;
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
    const every = document.querySelector('#outcome[data-live]') ? 1 : Number(choice.value);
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

// On a narrow screen, the current page's navigation link may be scrolled out of view.
document.querySelector('header [aria-current]')?.scrollIntoView({ block: 'nearest', inline: 'center' });

// Show a job's result once, not on every reload.
const address = new URL(location.href);
if (address.searchParams.has('job') && !document.querySelector('#outcome[data-live]')) {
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
