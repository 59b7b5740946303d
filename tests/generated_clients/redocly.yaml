extends: [recommended]
rules:
  # The examples are in src/server/openapi/examples.json.
  no-invalid-media-type-examples: error
