// Row selection: select all, Shift-click for a range, and drag rows onto a backend. The rows change
// as the page is updated, so the form handles their events.
const form = document.getElementById('bulk');
const all = form?.querySelector('[data-all] input');

if (all) {
  const boxes = () => [...form.querySelectorAll('input[name=cid]')];
  const chosen = () => boxes().filter((box) => box.checked);
  let last;

  const showCount = () => {
    const count = chosen().length;
    form.querySelector('[data-count]').textContent = count === 0 ? 'Select pins, then:' : `${count} selected:`;
    for (const button of form.querySelectorAll('button')) button.disabled = count === 0;
    all.checked = count > 0 && count === boxes().length;
    all.indeterminate = count > 0 && !all.checked;
  };

  all.addEventListener('change', () => {
    for (const box of boxes()) box.checked = all.checked;
    showCount();
  });

  form.addEventListener('click', ({ target, shiftKey }) => {
    if (!target.matches('input[name=cid]')) return;
    if (shiftKey && last?.isConnected) {
      const [from, to] = [last, target].map((box) => boxes().indexOf(box)).sort((a, b) => a - b);
      for (const between of boxes().slice(from, to + 1)) between.checked = target.checked;
    }
    last = target;
    showCount();
  });

  form.addEventListener('dragstart', (event) => {
    const dragged = event.target.closest?.('tr')?.querySelector('input[name=cid]');
    if (!dragged) return;
    if (!dragged.checked) {
      for (const box of boxes()) box.checked = box === dragged;
      showCount();
    }
    event.dataTransfer.effectAllowed = 'copy';
    event.dataTransfer.setData('text/plain', chosen().map((box) => box.value).join('\n'));
  });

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

  form.querySelector('[data-all]').hidden = false;
  document.addEventListener('updated', showCount);
  showCount();
}
