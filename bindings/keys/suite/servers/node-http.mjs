// The notes on node:http.

import { buffer } from "node:stream/consumers";
import { RequestError } from "mandoline-keys";
import { act, FORGED, keys, serve } from "./notes.mjs";

serve(async (request, response) => {
  if (keys.answerGate(request, response)) return;
  const action = new URL(request.url ?? "", "http://server").pathname.split("/")[1];
  if (action === "redirect") return response.writeHead(302, { location: "/get" }).end();
  if (action === "relay") return response.writeHead(200, FORGED).end("whole");
  if (action === "stream") return response.writeHead(200, FORGED).write("first ", () => response.end("last"));
  try {
    response.end(await act(request, action, await buffer(request)));
  } catch (error) {
    console.error(error);
    response.writeHead(error instanceof RequestError ? error.status : 500).end();
  }
});
