# UCX by its headers and libraries: ucx::ucp and ucx::ucs. The package file that newer releases bring names folders that do
# not exist if the libraries are in lib/x86_64-linux-gnu, as on Debian 13.
include(FindPackageHandleStandardArgs)
find_path(ucx_INCLUDE_DIR ucp/api/ucp.h)
find_library(ucx_ucp_LIBRARY ucp)
find_library(ucx_ucs_LIBRARY ucs)
find_package_handle_standard_args(ucx REQUIRED_VARS ucx_ucp_LIBRARY ucx_ucs_LIBRARY ucx_INCLUDE_DIR
  REASON_FAILURE_MESSAGE "scripts/setup.sh installs UCX. For one of your own: -Ducx_ROOT=<its prefix>")

foreach(part ucp ucs)
  if(ucx_FOUND AND NOT TARGET ucx::${part})
    add_library(ucx::${part} SHARED IMPORTED)
    set_target_properties(ucx::${part} PROPERTIES
      IMPORTED_LOCATION ${ucx_${part}_LIBRARY} INTERFACE_INCLUDE_DIRECTORIES ${ucx_INCLUDE_DIR})
  endif()
endforeach()
