// Express as its guide starts it, so it listens on all addresses.
import express from "express";

const app = express();
app.post("/_unload", (request, response) => response.sendStatus(request.get("mandoline-hook") === "1" ? 204 : 403));
app.get("/:key", (request, response) => response.send(request.params.key));
app.listen(process.env.PORT);
