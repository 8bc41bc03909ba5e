// The notes on Express, without any code for errors.

import express from "express";
import { act, FORGED, keys, serve } from "./notes.mjs";

const app = express();
app.use((request, response, next) => keys.answerGate(request, response) || next());
app.use(express.raw({ type: () => true, limit: "4mb" }));
app.all("/redirect", (_, response) => response.redirect("/get"));
app.all("/relay", (_, response) => response.set(FORGED).json("whole"));
app.all("/stream", (_, response) => response.set(FORGED).write("first ", () => response.end("last")));
// A mounted handler sees a shortened path, while the digest of a request needs the whole one.
app.use("/:action", async (request, response) => {
  response.end(await act(request, request.params.action, request.body ?? Buffer.alloc(0)));
});
serve(app);
