// A report can be read without this script, which adds the cost of errors and helps printing.
"use strict";
const counts = JSON.parse(document.getElementById("data").textContent).report.results?.thresholds;
const format = (x, n = 4) => x.toLocaleString("en", {maximumSignificantDigits: n});
const whole = (x) => Math.round(x).toLocaleString("en");
// Only all is 100 %, so a share that would be rounded up to it gets more digits.
const percent = (x, n = 3) => x < 1 && format(100 * x, n) === "100" ? percent(x, n + 1) : `${format(100 * x, n)}\u00a0%`;
const ratio = (part, total) => total ? percent(part / total) : "undefined";

function showCosts() {
  const [positiveCost, negativeCost] = [...document.querySelectorAll("input")].map((input) => input.value);
  const cost = (flagged, hits) => positiveCost * (flagged - hits) + negativeCost * (counts.cases - hits);
  const costs = counts.at.map((_, i) => cost(counts.flagged[i], counts.hits[i]));
  const best = costs.indexOf(Math.min(...costs));
  const flagged = counts.flagged[best];
  const hits = counts.hits[best];
  const [, cheapest, ...others] = document.getElementById("outcomes").rows;
  [
    "cheapest threshold", format(counts.at[best]), ratio(flagged, counts.all), ratio(hits, flagged),
    ratio(hits, counts.cases), whole(flagged - hits), whole(counts.cases - hits), format(costs[best]),
  ].forEach((text, j) => { cheapest.cells[j].textContent = text; });
  for (const row of others) row.cells[7].textContent = format(cost(row.dataset.flagged, row.dataset.hits));

  const ofNone = cost(0, 0);
  const ofAll = cost(counts.all, counts.cases);
  const withoutModel = Math.min(ofNone, ofAll);
  document.getElementById("cheapest").textContent = withoutModel <= costs[best]
    ? `With these costs, it is cheapest to flag ${ofNone <= ofAll ? "no" : "all"} rows.`
    : `The total cost is lowest at a threshold of ${format(counts.at[best], 3)}: ${format(costs[best])}, compared with ${format(withoutModel)} without a model.`;
}

if (counts) {
  const first = document.getElementById("outcomes").rows[1];
  first.before(first.cloneNode(true));
  document.querySelectorAll(".costs").forEach((node) => { node.hidden = false; });
  addEventListener("input", showCosts);
  showCosts();
}

const details = document.querySelector("details");
let wasOpen = false;
if (details) {
  addEventListener("beforeprint", () => { wasOpen = details.open; details.open = true; });
  addEventListener("afterprint", () => { details.open = wasOpen; });
}
