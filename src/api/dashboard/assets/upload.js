// Uploads selected or dropped files one at a time, with progress. Large files are sent in
// chunks (tus 1.0, src/docs/reference/api.md) and resume after a disconnect.
const PIECE = 16 * 1024 * 1024;
const PAUSES_S = [1, 3, 10, 30, 60];
const form = document.getElementById('upload');

// Sends one request and reports uploaded bytes to `sent`. Fails only if there is no response.
const ask = (method, url, headers, body, sent) => new Promise((done, fail) => {
  const request = new XMLHttpRequest();
  request.open(method, url);
  for (const [name, value] of Object.entries(headers)) request.setRequestHeader(name, value);
  request.upload.onprogress = (event) => sent(event.loaded, event.loaded === event.total);
  request.onload = () => done(request);
  request.onerror = () => fail(new Error('connection lost'));
  request.send(body);
});

const refusal = (request) => {
  try {
    const problem = JSON.parse(request.responseText);
    const exists = problem.code === 'busy' && problem.detail.includes('already exists');
    return Object.assign(new Error(exists ? 'a file with this name already exists' : problem.detail), { exists });
  } catch {
    return new Error(`upload failed with status ${request.status}; try again`);
  }
};

const whole = async (url, file, replace, sent) => {
  const request = await ask('PUT', replace ? `${url}?replace=true` : url, {}, file, sent).catch((error) => {
    throw new Error(`${error.message}: the upload was discarded; try again`);
  });
  if (request.status >= 300) throw refusal(request);
};

const inPieces = async (url, file, replace, sent) => {
  const tusHeaders = { 'Tus-Resumable': '1.0.0' };
  // Encode the path's bytes, which need not be UTF-8, as tus requires.
  const path = url.slice('/api/files/'.length)
    .replace(/%([0-9a-f]{2})/gi, (_, digits) => String.fromCharCode(parseInt(digits, 16)));
  const pairs = `path ${btoa(path)}${replace ? `,replace ${btoa('true')}` : ''}`;
  const metadata = { ...tusHeaders, 'Upload-Length': file.size, 'Upload-Metadata': pairs };
  const created = await ask('POST', '/api/uploads', metadata, null, () => {});
  if (created.status !== 201) throw refusal(created);
  const at = created.getResponseHeader('Location');
  let [offset, failures] = [0, 0];
  while (offset < file.size) {
    const headers = {
      ...tusHeaders, 'Upload-Offset': offset, 'Content-Type': 'application/offset+octet-stream',
    };
    const piece = file.slice(offset, offset + PIECE);
    try {
      const request = await ask('PATCH', at, headers, piece, (loaded, all) => {
        sent(offset + loaded, all && offset + piece.size === file.size);
      });
      // The request of a broken connection may still hold the upload's lock.
      if (request.status !== 204 && request.status !== 409) throw refusal(request);
      if (request.status === 204) {
        offset = Number(request.getResponseHeader('Upload-Offset'));
        failures = 0;
        continue;
      }
    } catch (error) {
      if (error.message !== 'connection lost') throw error;
    }
    if (failures === PAUSES_S.length) throw new Error('cannot reconnect; try again later');
    await new Promise((done) => setTimeout(done, 1000 * PAUSES_S[failures]));
    failures += 1;
    const known = await ask('HEAD', at, tusHeaders, null, () => {}).catch(() => null);
    if (known?.status === 200) offset = Number(known.getResponseHeader('Upload-Offset'));
    else if (known) throw new Error('the upload finished or expired; if the file is not listed below, try again');
  }
};

if (form) {
  const input = form.querySelector('input');
  const list = form.querySelector('ul');
  form.hidden = false;

  const send = async (file, line, replace) => {
    const progress = document.createElement('progress');
    progress.max = Math.max(file.size, 1);
    progress.value = 0;
    progress.setAttribute('aria-label', file.name);
    const words = document.createElement('span');
    words.textContent = ` ${file.name}`;
    line.className = '';
    line.replaceChildren(progress, words);
    const sent = (bytes, all) => {
      progress.value = bytes;
      if (all) words.textContent = ` ${file.name}: waiting for replication`;
    };
    const url = form.dataset.to + encodeURIComponent(file.name);
    const error = await (file.size > PIECE ? inPieces : whole)(url, file, replace, sent).catch((caught) => caught);
    progress.remove();
    line.className = error ? 'bad' : 'good';
    words.textContent = `${file.name}: ${error?.message ?? (replace ? 'replaced' : 'uploaded')} `;
    if (!error?.exists) return;
    const button = Object.assign(document.createElement('button'), { type: 'button', className: 'danger', textContent: 'Replace' });
    button.setAttribute('aria-label', `Replace ${file.name}`);
    button.addEventListener('click', async () => {
      await send(file, line, true);
      document.dispatchEvent(new Event('refresh'));
    });
    line.append(button);
  };

  input.addEventListener('change', async () => {
    const files = [...input.files];
    input.disabled = true;
    for (const file of files) await send(file, list.appendChild(document.createElement('li')), false);
    input.value = '';
    input.disabled = false;
    document.dispatchEvent(new Event('refresh'));
  });
}
