// Marks the tables that are wider than the page. On a phone, manual.css shows each of their rows as a list.
function markWideTables() {
  for (const table of document.querySelectorAll(".table-wrapper > table")) {
    if (table.parentElement.scrollWidth <= table.parentElement.clientWidth) continue;
    const headings = [...table.tHead.rows[0].cells].map(cell => cell.textContent);
    for (const cell of table.querySelectorAll("td")) cell.dataset.heading = headings[cell.cellIndex];
    table.classList.add("wide");
  }
}
addEventListener("DOMContentLoaded", markWideTables);
addEventListener("resize", markWideTables);
