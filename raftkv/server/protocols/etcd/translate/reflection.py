"""gRPC's server reflection: describes the services of this port, so that tools like grpcurl need no .proto files.

etcd has no reflection. The versions v1 and v1alpha have the same messages in different modules; the caller passes the
module.
"""

from types import ModuleType
from typing import Any, Final

from google.protobuf.descriptor import FileDescriptor

from raftkv.wire.etcd import election_pb2, health_pb2, lock_pb2, reflection_pb2, reflection_v1alpha_pb2, rpc_pb2
from raftkv.wire.etcd.pool import POOL
from raftkv.wire.etcd.statuses import INVALID_ARGUMENT, NOT_FOUND

# The modules of the .proto files that define gRPC services. raftkv serves all of these services.
FILES: Final[tuple[ModuleType, ...]] = (
    rpc_pb2,
    lock_pb2,
    election_pb2,
    health_pb2,
    reflection_pb2,
    reflection_v1alpha_pb2,
)


def services() -> list[str]:
    """The full names of the services, sorted."""
    return sorted(service.full_name for file in FILES for service in file.DESCRIPTOR.services_by_name.values())


def respond(request: Any, module: ModuleType) -> Any:
    """The response to one request. An unknown name gets an error response, and the stream goes on."""
    response = module.ServerReflectionResponse(valid_host=request.host, original_request=request)
    kind = request.WhichOneof("message_request")
    try:
        if kind == "list_services":
            response.list_services_response.SetInParent()
            for name in services():
                response.list_services_response.service.add(name=name)
        elif kind == "file_by_filename":
            _add_file(response, POOL.FindFileByName(request.file_by_filename))
        elif kind == "file_containing_symbol":
            _add_file(response, POOL.FindFileContainingSymbol(request.file_containing_symbol))
        elif kind == "all_extension_numbers_of_type":
            POOL.FindMessageTypeByName(request.all_extension_numbers_of_type)
            response.all_extension_numbers_response.base_type_name = request.all_extension_numbers_of_type
        elif kind == "file_containing_extension":
            raise KeyError("there are no extensions")
        else:
            _refuse(response, INVALID_ARGUMENT, "the request is empty")
    except KeyError as error:
        _refuse(response, NOT_FOUND, str(error.args[0]))
    return response


def _refuse(response: Any, number: int, text: str) -> None:
    response.error_response.error_code = number
    response.error_response.error_message = text


def _add_file(response: Any, file: FileDescriptor) -> None:
    """Add the descriptor of a .proto file to the response, followed by those of the files that it imports."""
    files: dict[str, bytes] = {}
    _collect(file, files)
    response.file_descriptor_response.file_descriptor_proto.extend(reversed(files.values()))


def _collect(file: FileDescriptor, files: dict[str, bytes]) -> None:
    for needed in file.dependencies:
        if needed.name not in files:
            _collect(needed, files)
    files[file.name] = file.serialized_pb
