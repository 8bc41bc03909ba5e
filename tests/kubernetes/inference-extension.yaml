# What the chart uses of the InferencePool of the Gateway API's inference extension. The API server refuses all other fields.
apiVersion: apiextensions.k8s.io/v1
kind: CustomResourceDefinition
metadata:
  name: inferencepools.inference.networking.k8s.io
  # The API server demands this of a group under k8s.io.
  annotations: {api-approved.kubernetes.io: 'unapproved, for tests'}
spec:
  group: inference.networking.k8s.io
  names: {kind: InferencePool, plural: inferencepools}
  scope: Namespaced
  versions:
    - name: v1
      served: true
      storage: true
      schema:
        openAPIV3Schema:
          type: object
          required: [spec]
          properties:
            spec:
              type: object
              required: [selector, targetPorts, endpointPickerRef]
              properties:
                selector:
                  type: object
                  required: [matchLabels]
                  properties:
                    matchLabels: {type: object, minProperties: 1, additionalProperties: {type: string}}
                targetPorts:
                  type: array
                  minItems: 1
                  items: {type: object, required: [number], properties: {number: {type: integer}}}
                endpointPickerRef:
                  type: object
                  required: [name, port]
                  properties:
                    name: {type: string}
                    port: {type: object, required: [number], properties: {number: {type: integer}}}
