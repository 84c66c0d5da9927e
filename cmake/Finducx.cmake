# UCX by its headers and libraries: ucx::ucp and ucx::ucs. The package file that newer releases bring names folders that do
# not exist if the libraries are in lib/x86_64-linux-gnu, as on Debian 13.
include(FindPackageHandleStandardArgs)

# HPC-X's goes before the distribution's, because PyTorch needs it in NVIDIA's containers. Others in the loader's path go after it.
set(ucx_hpcx $ENV{HPCX_UCX_DIR} /opt/hpcx/ucx)
execute_process(COMMAND sh ${CMAKE_CURRENT_LIST_DIR}/other_ucx.sh OUTPUT_VARIABLE ucx_other OUTPUT_STRIP_TRAILING_WHITESPACE)
find_path(ucx_INCLUDE_DIR ucp/api/ucp.h HINTS ${ucx_hpcx} PATHS ${ucx_other} PATH_SUFFIXES include)
if(ucx_INCLUDE_DIR)
  cmake_path(GET ucx_INCLUDE_DIR PARENT_PATH ucx_prefix)
  foreach(part ucp ucs)  # those that belong to these headers
    find_library(ucx_${part}_LIBRARY ${part} HINTS ${ucx_prefix} PATH_SUFFIXES lib/${CMAKE_LIBRARY_ARCHITECTURE} lib64 lib)
  endforeach()
endif()
find_package_handle_standard_args(ucx REQUIRED_VARS ucx_ucp_LIBRARY ucx_ucs_LIBRARY ucx_INCLUDE_DIR
  REASON_FAILURE_MESSAGE "scripts/setup.sh installs UCX, unless this machine has another one. Name that, with its headers: -Ducx_ROOT=<its prefix>")

foreach(part ucp ucs)
  if(ucx_FOUND AND NOT TARGET ucx::${part})
    add_library(ucx::${part} SHARED IMPORTED)
    set_target_properties(ucx::${part} PROPERTIES
      IMPORTED_LOCATION ${ucx_${part}_LIBRARY} INTERFACE_INCLUDE_DIRECTORIES ${ucx_INCLUDE_DIR})
  endif()
endforeach()
