// Row selection: select all, Shift-click for a range, and drag rows onto a backend.
const form = document.getElementById('bulk');
if (form) {
  const boxes = [...form.querySelectorAll('input[name=cid]')];
  const all = form.querySelector('[data-all]');
  const count = form.querySelector('[data-count]');
  const chosen = () => boxes.filter((box) => box.checked);
  let last;

  const tell = () => {
    const number = chosen().length;
    count.textContent = number === 0 ? 'Select pins, then:' : `${number} selected:`;
    for (const button of form.querySelectorAll('button:not([data-drop])')) button.disabled = number === 0;
    const box = all.querySelector('input');
    box.checked = number === boxes.length;
    box.indeterminate = number > 0 && number < boxes.length;
  };

  if (all && boxes.length > 0) {
    all.hidden = false;
    all.addEventListener('change', (event) => {
      for (const box of boxes) box.checked = event.target.checked;
      tell();
    });
    for (const box of boxes) {
      box.addEventListener('click', (event) => {
        if (event.shiftKey && last) {
          const [from, to] = [boxes.indexOf(last), boxes.indexOf(box)].sort((a, b) => a - b);
          for (const between of boxes.slice(from, to + 1)) between.checked = box.checked;
        }
        last = box;
        tell();
      });
      const row = box.closest('tr');
      row.draggable = true;
      row.addEventListener('dragstart', (event) => {
        if (!box.checked) {
          for (const other of boxes) other.checked = other === box;
          tell();
        }
        event.dataTransfer.effectAllowed = 'copy';
        event.dataTransfer.setData('text/plain', chosen().map((one) => one.value).join('\n'));
      });
    }
    for (const target of form.querySelectorAll('[data-drop]')) {
      target.addEventListener('dragover', (event) => {
        event.preventDefault();
        event.dataTransfer.dropEffect = 'copy';
        target.classList.add('over');
      });
      target.addEventListener('dragleave', () => target.classList.remove('over'));
      target.addEventListener('drop', (event) => {
        event.preventDefault();
        form.requestSubmit(target);
      });
      form.querySelector('[data-drag]').hidden = false;
    }
    tell();
  }
}
