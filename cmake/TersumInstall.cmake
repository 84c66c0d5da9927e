# What `cmake --install` puts where: headers, library, package files for CMake and pkg-config, documents. The tools say
# so themselves, beside their targets. Everything is relocatable: the prefix may be moved.
include(CMakePackageConfigHelpers)
set(package_dir ${CMAKE_INSTALL_LIBDIR}/cmake/tersum)

set_target_properties(tersum_include PROPERTIES EXPORT_NAME include)
if(SKBUILD)  # A wheel cannot hold links, so its libtersum.so is a linker script that names the library.
  set(namelink NAMELINK_SKIP)
  file(GENERATE OUTPUT ${PROJECT_BINARY_DIR}/for_install/libtersum.so CONTENT "INPUT($<TARGET_SONAME_FILE_NAME:tersum>)\n")
  install(FILES ${PROJECT_BINARY_DIR}/for_install/libtersum.so DESTINATION ${CMAKE_INSTALL_LIBDIR})
endif()
install(TARGETS tersum tersum_include EXPORT tersumTargets LIBRARY DESTINATION ${CMAKE_INSTALL_LIBDIR} ${namelink})
install(TARGETS tersum_tensorflow LIBRARY DESTINATION ${CMAKE_INSTALL_LIBDIR})
install(EXPORT tersumTargets NAMESPACE tersum:: DESTINATION ${package_dir})
install(DIRECTORY ${PROJECT_SOURCE_DIR}/include/tersum DESTINATION ${CMAKE_INSTALL_INCLUDEDIR}
  FILES_MATCHING PATTERN "*.hpp" PATTERN "*.h")

# The build folder has the package files too, beside its library.
set(built_package ${PROJECT_BINARY_DIR}/src/cmake/tersum)
export(EXPORT tersumTargets NAMESPACE tersum:: FILE ${built_package}/tersumTargets.cmake)
configure_package_config_file(${PROJECT_SOURCE_DIR}/cmake/tersumConfig.cmake.in
  ${built_package}/tersumConfig.cmake INSTALL_DESTINATION ${package_dir}
  NO_SET_AND_CHECK_MACRO)
# Sources compile against later releases of the same major version. Binaries must be built again: see src/CMakeLists.txt.
write_basic_package_version_file(${built_package}/tersumConfigVersion.cmake COMPATIBILITY SameMajorVersion)
install(FILES ${built_package}/tersumConfig.cmake ${built_package}/tersumConfigVersion.cmake DESTINATION ${package_dir})

# tersum.pc finds the prefix from its own place.
set(pkgconfig_dir ${CMAKE_INSTALL_LIBDIR}/pkgconfig)
if(IS_ABSOLUTE ${CMAKE_INSTALL_LIBDIR})
  set(TERSUM_PC_PREFIX ${CMAKE_INSTALL_PREFIX})
else()
  file(RELATIVE_PATH up /${pkgconfig_dir} /)
  string(REGEX REPLACE "/$" "" up "${up}")
  set(TERSUM_PC_PREFIX "\${pcfiledir}/${up}")
endif()
foreach(kind LIB INCLUDE)
  set(TERSUM_PC_${kind}DIR "\${prefix}/${CMAKE_INSTALL_${kind}DIR}")
  if(IS_ABSOLUTE ${CMAKE_INSTALL_${kind}DIR})
    set(TERSUM_PC_${kind}DIR ${CMAKE_INSTALL_${kind}DIR})
  endif()
endforeach()
configure_file(${PROJECT_SOURCE_DIR}/cmake/tersum.pc.in ${PROJECT_BINARY_DIR}/tersum.pc @ONLY)
install(FILES ${PROJECT_BINARY_DIR}/tersum.pc DESTINATION ${pkgconfig_dir})

install(FILES ${PROJECT_SOURCE_DIR}/LICENSE ${PROJECT_SOURCE_DIR}/README.md DESTINATION ${CMAKE_INSTALL_DOCDIR})
install(DIRECTORY ${PROJECT_SOURCE_DIR}/examples/linking DESTINATION ${CMAKE_INSTALL_DOCDIR}/examples)
install(DIRECTORY ${PROJECT_SOURCE_DIR}/docs DESTINATION ${CMAKE_INSTALL_DOCDIR} FILES_MATCHING PATTERN "*.md" PATTERN "*.svg")

# Libraries outside the system's folders (an UCX of one's own) are found where they were at build time. That is a RUNPATH,
# whatever the linker's default: LD_LIBRARY_PATH goes first, so a UCX that PyTorch needs from there is not hidden.
foreach(target tersum tersum-bench tersum-run tersum-status)
  if(TARGET ${target})
    set_target_properties(${target} PROPERTIES INSTALL_RPATH_USE_LINK_PATH ON)
    target_link_options(${target} PRIVATE LINKER:--enable-new-dtags)
  endif()
endforeach()
# These programs fit only their own libtersum. So they have an RPATH, which goes before another release in LD_LIBRARY_PATH.
cmake_path(RELATIVE_PATH CMAKE_INSTALL_FULL_LIBDIR BASE_DIRECTORY ${CMAKE_INSTALL_FULL_BINDIR} OUTPUT_VARIABLE lib_from_bin)
foreach(target tersum-info tersum-nccl-tests tersum-perf tersum-plan tersum-server)
  if(TARGET ${target})
    set_target_properties(${target} PROPERTIES INSTALL_RPATH "$ORIGIN/${lib_from_bin}" INSTALL_RPATH_USE_LINK_PATH ON)
    target_link_options(${target} PRIVATE LINKER:--disable-new-dtags)
  endif()
endforeach()

# The Python package. tersum.torch compiles its module at the first import.
set(TERSUM_PYTHON_DIR ${CMAKE_INSTALL_LIBDIR}/python/tersum CACHE STRING "Where the Python package is installed")
if(TARGET tersum-run)
  target_compile_definitions(tersum-run PRIVATE TERSUM_PYTHON_DIR="${TERSUM_PYTHON_DIR}")
endif()
# What pip writes from pyproject.toml, for installations without pip.
set(entry_point ${PROJECT_BINARY_DIR}/python/tersum_auto.dist-info)
file(WRITE ${entry_point}/METADATA "Metadata-Version: 2.1\nName: tersum-auto\nVersion: ${PROJECT_VERSION}\n")
file(WRITE ${entry_point}/entry_points.txt "[torch.backends]\ntersum = tersum_auto:start\n")
if(SKBUILD)  # pip takes the Python files itself. But tersum-run looks for these beside itself, also after `pip install -e`.
  install(FILES ${PROJECT_SOURCE_DIR}/integrations/tersum/horovod/alias/horovod.py DESTINATION ${TERSUM_PYTHON_DIR}/horovod/alias)
  install(FILES ${PROJECT_SOURCE_DIR}/integrations/tersum/torch/_launcher/site/sitecustomize.py
    DESTINATION ${TERSUM_PYTHON_DIR}/torch/_launcher/site)
else()
  install(DIRECTORY ${PROJECT_SOURCE_DIR}/integrations/tersum/ DESTINATION ${TERSUM_PYTHON_DIR}
    PATTERN __pycache__ EXCLUDE)
  # PyTorch finds tersum_auto by the entry point, if the folder above the package is on Python's path.
  install(DIRECTORY ${PROJECT_SOURCE_DIR}/integrations/tersum_auto ${entry_point}
    DESTINATION ${TERSUM_PYTHON_DIR}/.. PATTERN __pycache__ EXCLUDE)
  # tersum-check finds the package from its own place, so the prefix may be moved.
  cmake_path(ABSOLUTE_PATH TERSUM_PYTHON_DIR BASE_DIRECTORY ${CMAKE_INSTALL_PREFIX} OUTPUT_VARIABLE python_from_bin)
  cmake_path(RELATIVE_PATH python_from_bin BASE_DIRECTORY ${CMAKE_INSTALL_FULL_BINDIR})
  configure_file(${CMAKE_CURRENT_LIST_DIR}/tersum-check.in ${PROJECT_BINARY_DIR}/for_install/tersum-check @ONLY)
  install(PROGRAMS ${PROJECT_BINARY_DIR}/for_install/tersum-check DESTINATION ${CMAKE_INSTALL_BINDIR})
endif()

# The same package in the build folder, as links, for tests and for work on it: PYTHONPATH=build/release/python.
# With include/ and lib/ it is also the prefix that the build's tersum-info prints.
set(package ${PROJECT_BINARY_DIR}/python/tersum)
file(GLOB links ${package}/*)
foreach(link IN LISTS links)
  if(NOT EXISTS ${link})  # its module is gone
    file(REMOVE ${link})
  endif()
endforeach()
file(MAKE_DIRECTORY ${package})
file(GLOB modules CONFIGURE_DEPENDS ${PROJECT_SOURCE_DIR}/integrations/tersum/*)
list(FILTER modules EXCLUDE REGEX "/__pycache__$")
foreach(path IN LISTS modules ITEMS ${PROJECT_SOURCE_DIR}/include)
  get_filename_component(name ${path} NAME)
  file(CREATE_LINK ${path} ${package}/${name} SYMBOLIC)
endforeach()
file(CREATE_LINK ${PROJECT_BINARY_DIR}/src ${package}/lib SYMBOLIC)
file(CREATE_LINK ${PROJECT_SOURCE_DIR}/integrations/tersum_auto ${package}_auto SYMBOLIC)
# The build folder also has what the distribution tersum-horovod installs.
file(CREATE_LINK ${PROJECT_SOURCE_DIR}/integrations/tersum_horovod/horovod ${PROJECT_BINARY_DIR}/python/horovod SYMBOLIC)
set(TERSUM_PC_PREFIX ${package})
set(TERSUM_PC_LIBDIR "\${prefix}/lib")
set(TERSUM_PC_INCLUDEDIR "\${prefix}/include")
configure_file(${PROJECT_SOURCE_DIR}/cmake/tersum.pc.in ${PROJECT_BINARY_DIR}/src/pkgconfig/tersum.pc @ONLY)
configure_file(${CMAKE_CURRENT_LIST_DIR}/horovodrun.in ${PROJECT_BINARY_DIR}/src/tools/horovodrun @ONLY
  FILE_PERMISSIONS OWNER_READ OWNER_WRITE OWNER_EXECUTE GROUP_READ GROUP_EXECUTE WORLD_READ WORLD_EXECUTE)
