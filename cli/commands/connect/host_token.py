"""The ACL token of a proxy on a host that `lictor setup` has set up."""

import os
import shlex
from collections.abc import Callable

from cli.api.connection import setting
from cli.api.host_defaults import TOKEN_VARIABLE, data_dir, is_host_agent, proxy_token_file
from cli.errors import CliError
from cli.terminal.flags import Args
from node.host.directory import HostDirectory
from node.host.host_tokens import DNS, service_token


def with_host_token(args: Args, instance: str, find_service: Callable[[Args], str]) -> Args:
    """Return the flags with the proxy's own token file, unless a token was given or the host has no ACLs.

    ``find_service`` returns nothing for an unknown instance. Raises UserFacingError if there is no such file,
    except in a unit, whose proxy then uses the agent's default token.
    """
    directory = HostDirectory(data_dir()).tokens
    is_given = args.given("token") or setting(args, "token") or setting(args, "token-file")
    unit_file = os.environ.get(TOKEN_VARIABLE)
    address = setting(args, "http-addr")
    is_own_agent = is_host_agent(address) or (unit_file and not address)
    if is_given or not is_own_agent or (unit_file and os.path.exists(unit_file)):
        return args
    file = proxy_token_file(directory, "", instance)
    if file is None:
        if not os.access(directory / DNS, os.R_OK):
            return args
        if not (service := find_service(args.with_values({"token-file": str(directory / DNS)}))):
            return args
        if (file := proxy_token_file(directory, service, instance)) is None:
            if unit_file is not None:
                return args
            raise CliError(
                f"this host has no ACL token for {service}, and a proxy never defaults to the management token. "
                f"Create one on a server: lictor acl token create -service-identity {shlex.quote(service)}\n"
                f"Then save its secret in {directory}/{service_token(service)}, or pass it with -token-file FILE"
            )
    return args.with_values({"token-file": str(file)})
