# Serves worker.mjs. The command line gives the address of `http` and the folder of `disk`.
using Workerd = import "/workerd/workerd.capnp";

const config :Workerd.Config = (
  services = [
    (name = "main", worker = .worker),
    (name = "disk", disk = (writable = true)),
    (name = "internet", network = (allow = [])),
  ],
  sockets = [(name = "http", http = (), service = "main")],
);

const worker :Workerd.Worker = (
  modules = [
    (name = "peers/worker.mjs", esModule = embed "worker.mjs"),
    (name = "servers/profile.mjs", esModule = embed "../servers/profile.mjs"),
  ],
  compatibilityDate = "2026-01-01",
  # Objects stay in memory while the other targets have their turns, as the keys of a gate do.
  durableObjectNamespaces = [
    (className = "StoredProfile", uniqueKey = "profiles", enableSql = true, preventEviction = true),
  ],
  durableObjectStorage = (localDisk = "disk"),
  bindings = [(name = "PROFILES", durableObjectNamespace = "StoredProfile")],
);
