"""Variants of examples/llm-picker/envoy.yaml, as listeners of one Envoy."""

from typing import Any

import yaml
from client import DESTINATION
from harness import REPOSITORY

TYPES = "type.googleapis.com/envoy.extensions"
# Makes the gateway's list of candidates from a header of the test.
SUBSET_SCRIPT = """
function envoy_on_request(request)
  local text, list, value = request:headers():get("x-subset-text"), request:headers():get("x-subset"), nil
  if list == "wrong type" then
    value = 7
  elseif list then
    value = {}
    for entry in list:gmatch("%S+:%d+") do table.insert(value, entry) end
  end
  if text or value then
    request:streamInfo():dynamicMetadata():set(
      "envoy.lb.subset_hint", "x-gateway-destination-endpoint-subset", text or value)
  end
end
"""


class Variant:
    """The example, with its own ports, names of clusters, and the token of the test's cluster."""

    def __init__(self, name: str, port: int, picker_port: int, token: str) -> None:
        text = (REPOSITORY / "examples/llm-picker/envoy.yaml").read_text()
        changes = {"8000": port, "9002": picker_port, "models": f"models-{name}", "pickers": f"pickers-{name}"}
        for old, new in changes.items():
            text = text.replace(f": {old}", f": {new}")
        resources = yaml.safe_load(text)["static_resources"]
        (self.listener,), (self.models, self.pickers) = resources["listeners"], resources["clusters"]
        self.http = self.listener["filter_chains"][0]["filters"][0]["typed_config"]
        service = self.http["http_filters"][0]["typed_config"]["grpc_service"]
        service["initial_metadata"] = [{"key": "authorization", "value": f"Bearer {token}"}]

    def add_subsets(self) -> None:
        config = {"@type": f"{TYPES}.filters.http.lua.v3.Lua", "default_source_code": {"inline_string": SUBSET_SCRIPT}}
        self.http["http_filters"].insert(0, {"name": "envoy.filters.http.lua", "typed_config": config})

    def pass_trailers(self) -> None:
        """Also lets gRPC pass."""
        self.http["http_protocol_options"] = http1 = {"enable_trailers": True}
        options = "upstreams.http.v3.HttpProtocolOptions"
        protocols = {"http_protocol_options": http1, "http2_protocol_options": {}}
        config = {"@type": f"{TYPES}.{options}", "use_downstream_protocol_config": protocols}
        self.models["typed_extension_protocol_options"] = {f"envoy.extensions.{options}": config}

    def retry_on_fallbacks(self, ports: list[int]) -> None:
        """Replaces ORIGINAL_DST by the policy that gateways use, which takes a list and says who served."""

        def policy(name: str, kind: str, **fields: Any) -> dict[str, Any]:
            config = {"@type": f"{TYPES}.load_balancing_policies.{name}.v3.{kind}", **fields}
            return {"policies": [{"typed_extension_config": {"name": name, "typed_config": config}}]}

        addresses = [{"socket_address": {"address": "127.0.0.1", "port_value": port}} for port in ports]
        endpoints = [{"lb_endpoints": [{"endpoint": {"address": address}} for address in addresses]}]
        self.models = {
            "name": self.models["name"],
            "load_assignment": {"cluster_name": self.models["name"], "endpoints": endpoints},
            "load_balancing_policy": policy(
                "override_host",
                "OverrideHost",
                override_host_sources=[{"metadata": {"key": "envoy.lb", "path": [{"key": DESTINATION}]}}],
                selected_host_key={"key": "envoy.lb", "path": [{"key": f"{DESTINATION}-served"}]},
                fallback_policy=policy("round_robin", "RoundRobin"),
            ),
        }
        route = self.http["route_config"]["virtual_hosts"][0]["routes"][0]["route"]
        route["retry_policy"] = {"retry_on": "gateway-error", "num_retries": 1}


def bootstrap(variants: list[Variant]) -> dict[str, Any]:
    clusters = [cluster for variant in variants for cluster in (variant.models, variant.pickers)]
    return {"static_resources": {"listeners": [variant.listener for variant in variants], "clusters": clusters}}
