version: v2
modules:
  - path: .
    excludes:
      - third_party
  # Copies of files that the protos import, so that nothing has to be downloaded.
  - path: third_party
    lint:
      ignore:
        - third_party
lint:
  use:
    - STANDARD
    - COMMENTS
  except:
    # Google AIPs 131–135: a standard method returns the resource itself, and two methods may
    # return the same message.
    - RPC_RESPONSE_STANDARD_NAME
    - RPC_REQUEST_RESPONSE_UNIQUE
breaking:
  use:
    # Also what breaks only generated code, such as a removed field whose number stays reserved.
    - PACKAGE
