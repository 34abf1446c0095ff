"""The endpoints for the commands that a verb starts, such as jobs and launches. They follow a move of the members."""

from typing import NamedTuple

from raftkv.client.sansio.endpoints import ClusterView
from raftkv_cli.connection.settings import ENDPOINTS_MAX, Settings


class CommandEndpoints(NamedTuple):
    settings: Settings
    view: ClusterView
    """The view of the verb's own client."""

    def addresses(self) -> tuple[str, ...]:
        """The endpoints for a command that starts now."""
        return self.view.moved_endpoints()[:ENDPOINTS_MAX] or self.settings.endpoints

    def variables(self) -> dict[str, str]:
        """RAFTKV_ENDPOINTS for a command that starts now."""
        tls = self.settings.tls
        # The other TLS settings reach the command as variables of their own. Without any, only the scheme selects TLS.
        scheme = "https://" if tls is not None and tls.verify and not tls.ca_file else ""
        addresses = (each if "://" in each else scheme + each for each in self.addresses())
        return {"RAFTKV_ENDPOINTS": ",".join(addresses)}

    def moved_variables(self) -> dict[str, str]:
        """The same after a move. Until then there are none, and the command keeps the caller's spelling."""
        return self.variables() if self.view.moved_endpoints() else {}
