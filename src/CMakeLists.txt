# The runtime that joins the rooms, and the library that users link.
file(GLOB_RECURSE runtime_sources CONFIGURE_DEPENDS ${CMAKE_CURRENT_SOURCE_DIR}/*.cpp)
list(FILTER runtime_sources EXCLUDE REGEX "/src/(tools|device)/")

add_library(tersum_runtime STATIC ${runtime_sources})
tersum_control_code(tersum_runtime)
add_library(tersum::runtime ALIAS tersum_runtime)
target_link_libraries(tersum_runtime
  PUBLIC tersum_include tersum_compressors tersum_scheduler tersum_transport Boost::headers Threads::Threads
    ${CMAKE_DL_LIBS} rt  # apart from libc before glibc 2.34
  PRIVATE tersum_options nlohmann_json::nlohmann_json ${tersum_spdlog})
if(TARGET tersum_cuda)
  file(GLOB_RECURSE device_sources CONFIGURE_DEPENDS ${CMAKE_CURRENT_SOURCE_DIR}/device/*.cpp)
  list(FILTER device_sources EXCLUDE REGEX "/no_device.cpp$")
  target_sources(tersum_runtime PRIVATE ${device_sources})
  # An object of its own, which tests/simgpu can replace.
  set_source_files_properties(device/streams/stream_mark.cpp PROPERTIES SKIP_UNITY_BUILD_INCLUSION ON)
  target_link_libraries(tersum_runtime PUBLIC tersum_cuda)
else()
  target_sources(tersum_runtime PRIVATE device/no_device.cpp)
endif()
# NVTX is a header of the CUDA toolkit, and needs no GPU.
find_path(TERSUM_NVTX_INCLUDE_DIR nvtx3/nvToolsExt.h HINTS ${CUDAToolkit_INCLUDE_DIRS} PATHS /usr/local/cuda/include)
set_source_files_properties(base/nvtx.cpp PROPERTIES SKIP_UNITY_BUILD_INCLUSION ON)
if(TERSUM_NVTX_INCLUDE_DIR)
  set_source_files_properties(base/nvtx.cpp PROPERTIES COMPILE_DEFINITIONS TERSUM_HAS_NVTX=1
    COMPILE_OPTIONS "-idirafter${TERSUM_NVTX_INCLUDE_DIR}")
endif()
# Highway compiles it once for every instruction set.
set_source_files_properties(delta/differences.cpp PROPERTIES SKIP_UNITY_BUILD_INCLUSION ON)
# This file and the folder base stay apart, so that tersum-status can use them without linking the rest and its GPU code.
set_source_files_properties(session/secret_file.cpp PROPERTIES SKIP_UNITY_BUILD_INCLUSION ON)
tersum_unity_by_folder(tersum_runtime api+kept+planner+session collectives+engine+monitor delta+exchange+named+sums
  elastic+parameters+sync)
target_include_directories(tersum_runtime PUBLIC $<BUILD_INTERFACE:${TERSUM_ROOMS_DIR}/src>)
target_compile_definitions(tersum_runtime PRIVATE TERSUM_BUILD_TYPE="${CMAKE_BUILD_TYPE}"
  TERSUM_SANITIZE="${TERSUM_SANITIZE}")

# libtersum: everything in one shared library; only include/tersum is visible to users.
add_library(tersum SHARED $<TARGET_OBJECTS:tersum_runtime>
  $<TARGET_OBJECTS:tersum_compressors> $<TARGET_OBJECTS:tersum_scheduler>
  $<TARGET_OBJECTS:tersum_transport>)
if(TARGET tersum_cuda)
  target_sources(tersum PRIVATE $<TARGET_OBJECTS:tersum_cuda>)
endif()
add_library(tersum::tersum ALIAS tersum)
# As files, not as targets: who uses the installed library need not have these packages.
set(private_libraries $<TARGET_LINKER_FILE:ucx::ucp> $<TARGET_LINKER_FILE:ucx::ucs>
  $<TARGET_LINKER_FILE:OpenSSL::SSL> $<TARGET_LINKER_FILE:OpenSSL::Crypto> ${tersum_hwy_file} ${tersum_zstd_file}
  ${tersum_spdlog_files})
if(TARGET tersum_cuda)  # inside, so that users need no CUDA; the driver is found at run time
  list(APPEND private_libraries $<TARGET_LINKER_FILE:CUDA::cudart_static>)
endif()
target_link_libraries(tersum PUBLIC tersum_include PRIVATE ${private_libraries} Threads::Threads ${CMAKE_DL_LIBS} rt)
# Layouts and functions may change with each minor release. So the soname and the symbol version name it, and the loader
# refuses a program that was built against another one.
set(release ${PROJECT_VERSION_MAJOR}.${PROJECT_VERSION_MINOR})
set(version_script ${CMAKE_CURRENT_BINARY_DIR}/tersum.map)
configure_file(tersum.map ${version_script} @ONLY)
set_target_properties(tersum PROPERTIES SOVERSION ${release} LINK_DEPENDS ${version_script})
# What else is inside (parts of spdlog, say) must not meet a user's own version of it.
target_link_options(tersum PRIVATE LINKER:--version-script=${version_script})
# Its threads run on after dlclose().
target_link_options(tersum PRIVATE LINKER:-z,nodelete)

# The operator for TensorFlow. It links neither TensorFlow nor libtersum, and Python finds it beside the latter.
file(GLOB operator_sources CONFIGURE_DEPENDS ${PROJECT_SOURCE_DIR}/integrations/tersum/horovod/_operator/*.cpp)
add_library(tersum_tensorflow MODULE ${operator_sources})
target_link_libraries(tersum_tensorflow PRIVATE tersum_include tersum_options Threads::Threads ${CMAKE_DL_LIBS})
set_target_properties(tersum_tensorflow PROPERTIES CXX_VISIBILITY_PRESET hidden VISIBILITY_INLINES_HIDDEN ON)
target_link_options(tersum_tensorflow PRIVATE LINKER:--exclude-libs,ALL LINKER:-z,nodelete)
add_dependencies(tersum tersum_tensorflow)

# What most installed programs link: the runtime's headers, and the code in libtersum. With a copy of the runtime, each
# would repeat all GPU code. They use internal functions, so they need the library of the same build.
add_library(tersum_shared_runtime INTERFACE)
target_link_libraries(tersum_shared_runtime INTERFACE tersum ${tersum_fmt} Threads::Threads ${CMAKE_DL_LIBS})
target_link_libraries(tersum_shared_runtime INTERFACE $<COMPILE_ONLY:tersum_runtime>)

if(TERSUM_TOOLS)
  add_subdirectory(tools)
endif()
