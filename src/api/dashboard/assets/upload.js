// Uploads chosen or dropped files and folders, and imports CAR archives, with progress. Large files
// are sent in chunks (tus 1.0, src/docs/reference/api.md) and resume after a disconnect.
//
// A path in this file is percent-encoded, and relative to the volume's root.
const CHUNK_BYTES = 16 * 1024 * 1024;
const PAUSES_S = [1, 3, 10, 30, 60];
// Each upload waits for its copies, so several run at once. The server allows eight.
const PARALLEL_UPLOADS = 3;
// The number of successful uploads that stay in the list.
const LISTED_SUCCESSES = 10;

const form = document.getElementById('upload');
const list = document.getElementById('sent');
const summary = document.getElementById('sending');
const replaceAll = document.getElementById('replace-all');

class Disconnected extends Error {}

// The server has refused a request.
class Refusal extends Error {
  constructor(request) {
    super(request.response?.detail ?? `the upload failed with status ${request.status}; try again`);
    this.status = request.status;
  }
}

// Sends one request and reports the uploaded bytes to `sent`. Fails only if there is no response.
const send = (method, url, headers = {}, body = null, sent = () => {}) => new Promise((resolve, reject) => {
  const request = new XMLHttpRequest();
  request.open(method, url);
  request.responseType = 'json';
  for (const [name, value] of Object.entries(headers)) request.setRequestHeader(name, value);
  request.upload.onprogress = (event) => sent(event.loaded);
  request.onload = () => resolve(request);
  request.onerror = () => reject(new Disconnected('the connection was lost, or the file cannot be read; try again'));
  request.send(body);
});

// Like `send`, and also fails unless the request succeeds.
async function demand(...parameters) {
  const request = await send(...parameters);
  if (request.status >= 300) throw new Refusal(request);
  return request;
}

async function uploadInChunks(path, file, replace, sent) {
  const tus = { 'Tus-Resumable': '1.0.0' };
  // Encode the path's bytes, which need not be UTF-8, as tus requires.
  const bytes = path.replace(/%([0-9a-f]{2})/gi, (_, digits) => String.fromCharCode(parseInt(digits, 16)));
  const metadata = `path ${btoa(bytes)}${replace ? `,replace ${btoa('true')}` : ''}`;
  const created = await demand('POST', '/api/uploads', { ...tus, 'Upload-Length': file.size, 'Upload-Metadata': metadata });
  const url = created.getResponseHeader('Location');

  let offset = 0;
  let failures = 0;
  while (offset < file.size) {
    const headers = { ...tus, 'Upload-Offset': offset, 'Content-Type': 'application/offset+octet-stream' };
    try {
      const chunk = file.slice(offset, offset + CHUNK_BYTES);
      const request = await demand('PATCH', url, headers, chunk, (loaded) => sent(offset + loaded));
      offset = Number(request.getResponseHeader('Upload-Offset'));
      failures = 0;
      continue;
    } catch (error) {
      // The request of a broken connection may still hold the upload's lock.
      if (!(error instanceof Disconnected) && error.status !== 409) throw error;
    }

    if (failures === PAUSES_S.length) throw new Error('cannot reconnect; try again later');
    await new Promise((resolve) => { setTimeout(resolve, 1000 * PAUSES_S[failures]); });
    failures += 1;
    const known = await send('HEAD', url, tus).catch(() => null);
    if (known?.status === 200) offset = Number(known.getResponseHeader('Upload-Offset'));
    else if (known) throw new Error('the upload finished or expired; if the file is not listed below, try again');
  }
}

const pathOf = (names) => form.dataset.prefix + names.map(encodeURIComponent).join('/');

// Returns 'file' or 'folder' if the path exists. Only a file has an entity tag.
async function kindAt(path) {
  const request = await send('HEAD', `/api/files/${path}`);
  if (request.status !== 200) return undefined;
  return request.getResponseHeader('ETag') ? 'file' : 'folder';
}

// The folders that this batch of uploads has created or is creating.
const folders = new Map();

function ensureFolder(names) {
  if (names.length === 0) return Promise.resolve();
  const path = pathOf(names);
  if (!folders.has(path)) {
    folders.set(path, ensureFolder(names.slice(0, -1)).then(() => demand('PUT', `/files/folder?path=${path}`)));
  }
  return folders.get(path);
}

function element(tag, properties) {
  return Object.assign(document.createElement(tag), properties);
}

// Returns a button that removes `line` from the list and queues `next()` in its place.
function retryButton(line, properties, next) {
  const button = element('button', { type: 'button', ...properties });
  button.addEventListener('click', () => {
    line.remove();
    enqueue([next()]);
  });
  return button;
}

// Uploads a file. Returns the word for its result, or nothing if `line` now asks the user.
async function uploadFile(item, line, sent) {
  const { names, file, replace } = item;
  const path = pathOf(names);
  await ensureFolder(names.slice(0, -1));
  try {
    if (file.size > CHUNK_BYTES) await uploadInChunks(path, file, replace, sent);
    else await demand('PUT', `/api/files/${path}${replace ? '?replace=true' : ''}`, {}, file, sent);
    return replace ? 'replaced' : 'uploaded';
  } catch (error) {
    const obstacle = error.status === 409 && await kindAt(path);
    if (obstacle === 'folder') throw new Error('a folder has this name');
    if (replace || obstacle !== 'file') throw error;
  }

  const label = names.join('/');
  const properties = { className: 'danger', textContent: 'Replace', ariaLabel: `Replace ${label}` };
  const button = retryButton(line, properties, () => ({ ...item, replace: true }));
  line.replaceChildren(`${label}: a file with this name already exists `, button);
  return undefined;
}

// Like `uploadFile`, for an archive that is unpacked.
async function importArchive(item, line, sent) {
  const path = pathOf(item.names);
  if (!await kindAt(path)) {
    await demand('POST', `/api/car/import?path=${path}`, { 'Content-Type': 'application/vnd.ipld.car' }, item.file, sent);
    return 'imported';
  }

  const name = element('input', { value: `${item.names[0]}-imported`, ariaLabel: 'Import as' });
  const button = retryButton(line, { textContent: 'Import' }, () => ({ ...item, names: [name.value.trim()] }));
  line.replaceChildren(`${item.names[0]} already exists. Import as `, name, ' ', button);
  return undefined;
}

async function createFolder({ names }) {
  await ensureFolder(names);
  return 'created';
}

// An item has the `names` of its path below this folder, its `file`, and the function that will
// `run` it.
const queue = [];
let workers = 0;
let readers = 0;
const counts = { total: 0, done: 0 };

function showSummary() {
  const { total, done } = counts;
  // A failure of an earlier batch counts for as long as it is listed.
  const failed = list.querySelectorAll('li.bad').length;
  const state = workers > 0 ? `Uploading: ${done} of ${total} done` : `Finished: ${done} of ${total} done`;
  summary.textContent = failed > 0 ? `${state}, ${failed} not uploaded.` : `${state}.`;
  summary.className = failed > 0 ? 'bad' : '';
  summary.hidden = list.children.length < 2;
  replaceAll.hidden = list.querySelectorAll('button.danger').length < 2;
}

async function runItem(item) {
  const label = item.names.join('/');
  const size = item.file?.size ?? 0;
  const progress = element('progress', { max: Math.max(size, 1), value: 0, ariaLabel: label });
  const words = element('span', { textContent: ` ${label}` });
  const line = list.appendChild(element('li'));
  line.append(progress, words);
  const sent = (bytes) => {
    progress.value = bytes;
    if (bytes >= size) words.textContent = ` ${label}: waiting for replication`;
  };

  let result;
  try {
    result = await item.run(item, line, sent);
    if (result) line.textContent = `${label}: ${result}`;
  } catch (error) {
    line.textContent = `${label}: ${error.message}`;
  }
  line.className = result ? 'good' : 'bad';
  if (result) counts.done += 1;
  for (const old of [...list.querySelectorAll('.good')].slice(0, -LISTED_SUCCESSES)) old.remove();
}

async function work() {
  workers += 1;
  while (queue.length > 0) {
    showSummary();
    await runItem(queue.shift());
  }
  workers -= 1;
  showSummary();
  document.dispatchEvent(new Event('refresh'));
}

function enqueue(items) {
  if (workers === 0) {
    Object.assign(counts, { total: 0, done: 0 });
    folders.clear();
  }
  for (const item of items) queue.push(item);
  counts.total += items.length;
  while (workers < PARALLEL_UPLOADS && queue.length > 0) work();
}

// Appends the items for a dropped file or folder. What cannot be read becomes an item that fails.
async function collect(entry, parents, items) {
  const names = [...parents, entry.name];
  const called = (object, method) => new Promise((resolve, reject) => { object[method](resolve, reject); });
  try {
    if (entry.isFile) {
      items.push({ names, file: await called(entry, 'file'), run: uploadFile });
      return;
    }

    // A reader returns the entries in batches, and then an empty one.
    const reader = entry.createReader();
    let batch = await called(reader, 'readEntries');
    if (batch.length === 0) items.push({ names, run: createFolder });
    while (batch.length > 0) {
      for (const child of batch) await collect(child, names, items);
      batch = await called(reader, 'readEntries');
    }
  } catch (error) {
    items.push({ names, run: () => Promise.reject(error) });
  }
}

async function drop(event) {
  event.preventDefault();
  form.classList.remove('over');
  // The browser clears the transfer once this handler has yielded.
  const entries = [...event.dataTransfer.items].map((item) => item.webkitGetAsEntry()).filter(Boolean);
  const items = [];
  readers += 1;
  for (const entry of entries) await collect(entry, [], items);
  readers -= 1;
  enqueue(items);
}

// Queues what is chosen with the input `id`. `describe` returns the item for a file.
function onChoice(id, describe) {
  const input = document.getElementById(id);
  input?.addEventListener('change', () => {
    enqueue([...input.files].map(describe));
    input.value = '';
  });
}

if (form) {
  form.hidden = false;
  onChoice('chosen', (file) => ({ names: [file.name], file, run: uploadFile }));
  onChoice('chosen-folder', (file) => ({ names: file.webkitRelativePath.split('/'), file, run: uploadFile }));
  onChoice('chosen-archive', (file) => ({ names: [file.name.replace(/(.)\.car(\.zst|\.gz)?$/i, '$1')], file, run: importArchive }));

  form.addEventListener('submit', (event) => event.preventDefault());
  form.addEventListener('dragover', (event) => {
    event.preventDefault();
    form.classList.add('over');
  });
  form.addEventListener('dragleave', () => form.classList.remove('over'));
  form.addEventListener('drop', drop);
  replaceAll.addEventListener('click', () => {
    for (const button of list.querySelectorAll('button.danger')) button.click();
  });
  addEventListener('beforeunload', (event) => {
    if (workers + readers > 0) event.preventDefault();
  });
}
