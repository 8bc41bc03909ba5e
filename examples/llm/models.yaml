# Several models and LoRA adapters behind one address: mandoline proxy --config examples/llm/models.yaml
# Each model is a job, such as that of job.yaml, with servers of its own.
jobs:
  coder: {}
routes:
  # The script sets x-adapter. All requests for one adapter then have one key, so few servers load the adapter.
  - {job: chat, key: 'any(hash(header:x-adapter), llm-session)', script: models.lua}
