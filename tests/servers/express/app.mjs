// Express on loopback. With `ANYWHERE` it listens on all addresses, as its guide starts it.
import express from "express";

const app = express();
app.post("/_unload", (request, response) => response.sendStatus(request.get("mandoline-hook") === "1" ? 204 : 403));
app.get("/:key", (request, response) => response.send(request.params.key));
app.listen(process.env.PORT, process.env.ANYWHERE ? undefined : process.env.HOST);
