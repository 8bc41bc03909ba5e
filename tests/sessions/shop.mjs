// A shop that knows nothing of Mandoline. Its visitors log in at another site, and pay at one.

import { randomUUID } from "node:crypto";
import { createServer } from "node:http";

/** Whether the visitor of each session has returned from the identity provider. */
const sessions = new Map();

createServer((request, response) => {
  const url = new URL(request.url, `http://${request.headers.host}`);
  const id = /sid=([\w-]+)/.exec(request.headers.cookie)?.[1];
  const redirect = (location) => response.writeHead(303, { location }).end();

  if (url.pathname === "/login") {
    const begun = randomUUID();
    sessions.set(begun, false);
    response.setHeader("set-cookie", `sid=${begun}; SameSite=Lax`);
    return redirect(`${url.searchParams.get("provider")}?to=${url.origin}/callback`);
  }
  if (url.pathname === "/callback" && sessions.has(id)) sessions.set(id, true);
  // A provider's POST has no cookies, so the usual handler only redirects to a GET.
  if (url.pathname === "/callback" || url.pathname === "/paid") return redirect("/me");
  response.setHeader("content-type", "text/html").end(sessions.get(id) ? "logged in" : "logged out");
}).listen(process.env.PORT, process.env.HOST);
