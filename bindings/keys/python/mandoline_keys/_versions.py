"""Numbers the states of an entry, so that a gate with a store needs no GET after a response."""

import itertools

VERSION_HEADER = "mandoline-version"
STATE_HEADER = "mandoline-state"
ALARM_HEADER = "mandoline-alarm"
# The gate would save these as the key's state, so the application must not set them. A handler may relay the headers
# of another service.
RESERVED_HEADERS = VERSION_HEADER, STATE_HEADER, ALARM_HEADER

# All entries share this counter, so a number does not go back even if a PUT repeats its mark.
_numbers = itertools.count(1)


class Versions:
    """Only an entry whose PUT had the header `mandoline-inline` has versions. The entry's lock guards them."""

    def __init__(self, inline_max_bytes: int) -> None:
        self._inline_max_bytes = inline_max_bytes
        self.number = 0
        # The tag of the state that `number` names.
        self._tag: object = None
        # Whether a response or a GET has carried that state.
        self.is_sent = False
        # Whether the last packed state was too large for a response. Then only a GET packs, so no write packs twice.
        self.is_large = False
        # Only a GET can tell the gate that the work has ended. Unlike `Entry.was_busy`, this outlasts a refused
        # eviction.
        self.was_busy = False

    def observe(self, tag: object) -> None:
        """A state without a tag may differ from any other, so it gets a new number."""
        if tag is None or tag != self._tag:
            self._tag = tag
            self.number = next(_numbers)
            self.is_sent = False

    def observe_packed(self, tag: str | None, state: bytes, alarm: str | None) -> None:
        """Like `observe`, for a state that is packed. If it has no tag but is small, its bytes serve as one."""
        self.is_large = len(state) > self._inline_max_bytes
        self.observe((state, alarm) if tag is None and not self.is_large else tag)

    def header(self) -> dict[str, str]:
        return {VERSION_HEADER: str(self.number)}
