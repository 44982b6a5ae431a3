// Adds a checkbox that selects all rows of a table. Pages also work without this script.
for (const all of document.querySelectorAll("[data-select-all]")) {
  const boxes = [...all.closest("table").querySelectorAll("input[name]")];
  const update = () => {
    all.checked = boxes.every((box) => box.checked);
    all.indeterminate = !all.checked && boxes.some((box) => box.checked);
  };
  all.hidden = false;
  all.onchange = () => boxes.forEach((box) => (box.checked = all.checked));
  boxes.forEach((box) => (box.onchange = update));
  addEventListener("pageshow", update); // The browser restores the selection after Back.
}
