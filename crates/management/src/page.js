"use strict";
const element = id => document.getElementById(id);
let authorization = null;

async function fetchJson(path) {
  const response = await fetch("api/" + path, { headers: { authorization } });
  const body = await response.json();
  if (!response.ok) throw new Error(body.reason);
  return body;
}

function appendRow(table, cells) {
  const tr = table.insertRow();
  for (const cell of cells) {
    const td = tr.insertCell();
    td.textContent = typeof cell === "number" ? cell.toLocaleString() : cell;
    if (typeof cell === "number") td.className = "number";
  }
}

async function render() {
  const overview = await fetchJson("overview");
  const queues = await fetchJson("queues?page=1&page_size=500&sort=messages&sort_reverse=true");
  element("node").textContent = overview.node ?? overview.cluster_name;
  element("overview").replaceChildren();
  for (const [name, value] of Object.entries(overview.object_totals))
    appendRow(element("overview"), [name, value]);
  appendRow(element("overview"), ["messages ready", overview.queue_totals.messages_ready]);
  appendRow(element("overview"), ["messages unacked", overview.queue_totals.messages_unacknowledged]);
  appendRow(element("overview"), ["published /s", overview.message_stats.publish_details.rate]);
  appendRow(element("overview"), ["delivered /s", overview.message_stats.deliver_get_details.rate]);
  element("queues").replaceChildren();
  for (const queue of queues.items)
    appendRow(element("queues"), [queue.vhost, queue.name, queue.type, queue.state,
      queue.messages_ready, queue.messages_unacknowledged, queue.consumers,
      queue.message_stats.publish_details?.rate ?? 0,
      queue.message_stats.deliver_get_details?.rate ?? 0]);
  element("login").hidden = true;
  element("dashboard").hidden = false;
}

async function refresh() {
  try { await render(); element("error").textContent = ""; }
  catch (error) { element("error").textContent = error.message; return false; }
  return true;
}

element("login").addEventListener("submit", async event => {
  event.preventDefault();
  const credentials = new TextEncoder().encode(element("user").value + ":" + element("password").value);
  authorization = "Basic " + btoa(String.fromCharCode(...credentials));
  if (await refresh()) setInterval(refresh, 5000);
});
