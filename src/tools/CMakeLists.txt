if(TERSUM_QUICK)
  add_compile_options("${TERSUM_QUICK_BUILD}")
endif()

# tersum-info
add_executable(tersum-info tersum_info.cpp standard_streams.cpp)
target_link_libraries(tersum-info PRIVATE tersum_shared_runtime tersum_options CLI11::CLI11
  nlohmann_json::nlohmann_json PkgConfig::libhwy)
string(TOUPPER "${CMAKE_BUILD_TYPE}" build_type)
string(STRIP "${CMAKE_CXX_FLAGS} ${CMAKE_CXX_FLAGS_${build_type}}" build_flags)
set(has_cuda 0)
if(TARGET tersum_cuda)
  set(has_cuda 1)
endif()
cmake_path(RELATIVE_PATH CMAKE_INSTALL_PREFIX BASE_DIRECTORY ${CMAKE_INSTALL_FULL_BINDIR} OUTPUT_VARIABLE prefix_from_bin)
target_compile_definitions(tersum-info PRIVATE TERSUM_PREFIX_FROM_BIN="${prefix_from_bin}"
  TERSUM_BUILD_COMPILER="${CMAKE_CXX_COMPILER_ID} ${CMAKE_CXX_COMPILER_VERSION}"
  TERSUM_BUILD_TYPE="${CMAKE_BUILD_TYPE}" TERSUM_BUILD_FLAGS="${build_flags}"
  TERSUM_BUILD_SANITIZER="${TERSUM_SANITIZE}" TERSUM_BUILD_CUDA=${has_cuda})
install(TARGETS tersum-info RUNTIME DESTINATION ${CMAKE_INSTALL_BINDIR})

# The table of settings, for a program that must start without libtersum, UCX and OpenSSL. The linker drops the
# functions of these files that need those.
file(GLOB setting_sources CONFIGURE_DEPENDS ${PROJECT_SOURCE_DIR}/src/base/setting_*.cpp)
add_library(tersum_settings STATIC ${setting_sources} ../base/config.cpp ../base/algorithm.cpp
  ../../transport/base/tcp_settings.cpp ../../transport/control/launch.cpp ../../transport/emulated/link.cpp)
target_link_libraries(tersum_settings PRIVATE $<COMPILE_ONLY:tersum_runtime>)
target_compile_options(tersum_settings PRIVATE -ffunction-sections -fdata-sections "${TERSUM_QUICK_BUILD}")
target_link_libraries(tersum_settings PRIVATE tersum_compressors tersum_options)
target_link_options(tersum_settings INTERFACE LINKER:--gc-sections)

# The reader of the files that people give to the tools.
add_library(tersum_text_file STATIC input/text_file.cpp)
target_link_libraries(tersum_text_file PUBLIC tersum_include PRIVATE tersum_options Boost::headers nlohmann_json::nlohmann_json)
target_include_directories(tersum_text_file PUBLIC ${TERSUM_ROOMS_DIR}/src)

# A job's hosts. It takes two files of the transport, whose library would bring UCX along. The helpers for text
# come with the settings.
add_library(tersum_hosts STATIC input/host_list.cpp run/hosts.cpp
  ../../transport/base/descriptor.cpp ../../transport/base/network_interfaces.cpp)
target_link_libraries(tersum_hosts PRIVATE tersum_text_file tersum_options Boost::headers Threads::Threads)
target_include_directories(tersum_hosts PRIVATE ${TERSUM_ROOMS_DIR}/compressors ${TERSUM_ROOMS_DIR}/transport)

# tersum-run. Whoever links tersum_launcher also links the settings: these, or those of libtersum.
add_library(tersum_launcher STATIC run/job.cpp run/elastic.cpp run/child.cpp
  run/family.cpp run/guard.cpp run/shared_memory.cpp run/signals.cpp standard_streams.cpp
  run/agent.cpp run/launcher.cpp run/remote.cpp
  run/io/loop.cpp run/io/messages.cpp run/io/output.cpp run/io/relay.cpp run/io/writer.cpp)
target_link_libraries(tersum_launcher PUBLIC tersum_include
  PRIVATE tersum_hosts tersum_options Boost::headers nlohmann_json::nlohmann_json Threads::Threads)
target_include_directories(tersum_launcher PUBLIC ${TERSUM_ROOMS_DIR}/src PRIVATE ${TERSUM_ROOMS_DIR}/transport)
add_executable(tersum-run tersum_run.cpp)
target_link_libraries(tersum-run PRIVATE tersum_launcher tersum_settings tersum_options CLI11::CLI11)
install(TARGETS tersum-run RUNTIME DESTINATION ${CMAKE_INSTALL_BINDIR})

# tersum-server
add_executable(tersum-server tersum_server.cpp standard_streams.cpp)
target_link_libraries(tersum-server PRIVATE tersum_shared_runtime tersum_options CLI11::CLI11)
install(TARGETS tersum-server RUNTIME DESTINATION ${CMAKE_INSTALL_BINDIR})

# tersum-status: it shares an Asio context with the transport, so both must be in one binary. It takes no GPU code.
add_executable(tersum-status tersum_status.cpp standard_streams.cpp)
target_link_libraries(tersum-status PRIVATE tersum_runtime tersum_options CLI11::CLI11 ${tersum_fmt}
  nlohmann_json::nlohmann_json)
install(TARGETS tersum-status RUNTIME DESTINATION ${CMAKE_INSTALL_BINDIR})

# tersum-plan
file(GLOB plan_sources CONFIGURE_DEPENDS ${CMAKE_CURRENT_SOURCE_DIR}/plan/*.cpp)
set(short_tasks_path bench/results/short_tasks.csv)
set(language_path bench/results/language/evidence.csv)
foreach(table short_tasks language)  # its evidence is built in
  file(READ ${PROJECT_SOURCE_DIR}/${${table}_path} ${table}_text)
  set_property(DIRECTORY APPEND PROPERTY CMAKE_CONFIGURE_DEPENDS ${PROJECT_SOURCE_DIR}/${${table}_path})
endforeach()
configure_file(plan/built_in_tables.cpp.in built_in_tables.cpp @ONLY)
add_executable(tersum-plan ${plan_sources} ${CMAKE_CURRENT_BINARY_DIR}/built_in_tables.cpp standard_streams.cpp)
target_link_libraries(tersum-plan PRIVATE tersum_text_file tersum_shared_runtime tersum_options CLI11::CLI11
  nlohmann_json::nlohmann_json)
install(TARGETS tersum-plan RUNTIME DESTINATION ${CMAKE_INSTALL_BINDIR})

# These sources only read arguments and print, and most of their code is CLI11's.
foreach(tool info run server status)
  target_compile_options(tersum-${tool} PRIVATE "${TERSUM_QUICK_BUILD}")
endforeach()
